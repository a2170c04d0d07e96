"""The words for everything that leaves a site, shared by the consent text and the participation record."""

from collections.abc import Sequence

from raflora.common.reports.leakage import MIN_SITE_UNITS
from raflora.common.tasks import Input, Target, task_spec

HEAD_STATISTICS = (
    "once, head statistics: they reveal how many records {holder} of each class, each class's mean features, and "
    "how the features vary together"
)
CLASS_COUNTS = (
    "with each evaluation, class counts: the confusion matrix of the test records, and histograms of each class's "
    "scores, in which a bin can hold a single record"
)
METRICS = "losses and accuracies, their trivial baselines, and whether the test records have changed"
PROGRESS = (
    "the numbers of training and test records, of batches if records are packed or split, and the progress and timing "
    "of each task"
)
SHORT_ROUNDS = (
    "one update per round, with its number of steps if time runs out. The coordinator plans the rounds: few for small "
    "sites, and up to about {rounds:,} for large ones. An update can come from as few as {records} records, or all of "
    "a smaller site's, and then reveals more of each. To raise this minimum, which the coordinator is told: "
    "--set policy.min_examples=N"
)
MAX_PASSES = (
    "the rounds make up to {passes:g} passes over this site's records. If it has fewer than {records:,} {unit}, a pass "
    "can train each one up to {repeats} times. The operator can add passes"
)
PARTIAL_UPDATES = (
    "if a round's time runs out, an update from fewer records, which reveals more of each, and its number of steps: "
    "never fewer than {batches} batches (for more: --set policy.min_examples=N)"
)
GAIN = (
    "at the end, the gain over local-only training: the site's own test scores alone, with the global adapter and with "
    "its own, which one it keeps, an interval and the metric's name; for a language model, also the base model's score "
    "and the four losses. The coordinator can read these even with secure aggregation"
)
CLEARANCE = (
    "at the end, one word on the global adapter: whether it has passed or failed the site's own leakage test; and "
    "at once, if it may hold a person who has since opted out"
)
RETENTION = (
    "at the end, for a chat model: how many built-in general questions the base model and the global adapter get "
    "right, for which no record is read"
)
TECHNICAL = (
    "the site's name, certificate and software version; its device, memory, rank and speed; digests of the base "
    "model and its preprocessing; layer shapes; any privacy budget; the reason for a failure"
)
_TEXT_PREPROCESSING = (
    "the preprocessing settings, which exports publish: maximum length, prompt format (with any context, options and "
    "reasoning mode), the full prompt template"
)
_PROMPT_PARTS = "whether prompts have a system message or tools, but not their texts"
PREPROCESSING = (
    f"{_TEXT_PREPROCESSING}, image size, and the intensity range of images of more than 8 bits, which is measured from "
    "the images unless data.image_range is set, and whether it replaces DICOM windows"
)
MASKING = (
    "for secure aggregation, public keys, encrypted shares of each round's secrets, and, as part of the sum, the share "
    "of values that were clipped"
)
SMALL_SITE = (
    "Beside much larger sites, each of your records counts several times as much as one of theirs, so the adapter "
    "may reveal more of them."
)
READABLE_UPDATES = "This federation has no secure aggregation, so its operator can read each site's updates."
ROUNDS_OF_TWO = (
    "In a federation of two organizations, or a round that the others miss, each of the two can derive the other's "
    "update from the adapter. Secure aggregation, which needs three, prevents this."
)
SHARED_RANK = "with secure aggregation, no site trains above the rank that {} organizations reach"
SUMS_OF = "sums over at least {} organizations"  # stored consents and joins are searched for it, so it must not change
SHARED_NOISE = "the coordinator follows the protocol and fewer than a third of the sites in each sum collude with it"
SUMMED = "the coordinator sees this only summed over at least {} organizations"


def describe_too_few(found: int, fewest: int, *, is_private: bool) -> str:
    """Say that secure aggregation lacks organizations, and how a federation runs with fewer."""
    return (
        f"secure aggregation needs {fewest} organizations, and has {found}: add more with `raflora site add` and "
        "start their workers, or let the operator read each update in a new federation from "
        f"`raflora init --no-secure-aggregation`{' without --epsilon' * is_private}"
    )


def warn_of_repeating(task: str, *, num_sites: int = 1, num_budgets: int = 0) -> str:
    """Say that an adapter can repeat its training texts, unless it writes none or every site has a privacy budget."""
    target = task_spec(task).target
    if target not in (Target.TEXT, Target.PREFERENCE, Target.UNKNOWN) or 0 < num_sites <= num_budgets:
        return ""
    adapter = "If the model writes text, the adapter" if target is Target.UNKNOWN else "The adapter"
    texts = "the training texts of sites without a privacy budget" if num_budgets else "training texts"
    replacing = "By default, a new site trains invented names and numbers in place of those that its worker finds. "
    return (
        f"{adapter} can repeat {texts} to anyone who has it, including the other sites. Secure aggregation does not "
        f"prevent this. {replacing * (target is not Target.UNKNOWN)}Remove secrets and remaining names first, or, with "
        f"{MIN_SITE_UNITS}+ records, set a privacy budget (policy.privacy.epsilon). "
        "Everyone who takes part or gets the adapter must be allowed to read the texts."
    )


def warn_of_listed_words(task: str, *, is_masked: bool, num_sites: int = 1, num_budgets: int = 0) -> str:
    """Say who can list the words of a round, unless the model has no tokens or every site has a privacy budget."""
    if not task_spec(task).reads_tokens or 0 < num_sites <= num_budgets:
        return ""
    source = "each secure sum" if is_masked else "each site's update"
    return (
        f"The operator can list words and names from {source}, and so can anyone from the adapter. "
        "Only a privacy budget bounds this."
    )


def describe_preprocessing(task: str) -> str:
    """Describe the preprocessing settings that the task has."""
    if task_spec(task).is_vision_language:
        return f"{PREPROCESSING}; the options that give the model's processor that image size; {_PROMPT_PARTS}"
    if task_spec(task).is_language_model:
        return f"{_TEXT_PREPROCESSING}; {_PROMPT_PARTS}"
    is_text = task_spec(task).input in (Input.TEXT, Input.PROMPT) and task_spec(task).processor
    return _TEXT_PREPROCESSING if is_text else PREPROCESSING


def describe_noised_sums(*, has_head: bool) -> list[str]:
    """Describe a private federation's sums over the training records."""
    head = (
        "once, three sums over the training records for the head: the mean features, how they vary together, and the "
        "features and the number of records of each class or target"
    )
    steps = "in each round, one sum of the training records' gradients for a small core matrix per layer"
    return [head, steps] if has_head else [steps]


def describe_update(*, trains_core: bool, has_extra_core: bool, modules_to_save: Sequence[str], fewest: int) -> str:
    """Describe what a site's training sends. `fewest` is the number of organizations in a secure sum, or 0."""
    what = "a small core matrix per layer" if trains_core else "LoRA factors"
    if has_extra_core and not trains_core:
        what += " and a small core matrix per layer"
    head = f"; also all weights of the head or other fully trained modules ({', '.join(modules_to_save)})"
    reader = f", with secure aggregation: the coordinator sees only {SUMS_OF.format(fewest)}"
    return (
        what
        + (reader if fewest else ", which the coordinator can read")
        + (f"{head}, in the same way" if modules_to_save else "")
    )


def describe_statistics(task: str, holder: str) -> str:
    """Describe the task's head statistics. `holder` is "you have" or "a site has"."""
    if (target := task_spec(task).target) is not Target.NUMBER:
        unknown = ", and in how many records each label is unknown" if target is Target.LABEL_SET else ""
        return HEAD_STATISTICS.format(holder=holder) + unknown
    return (
        f"once, head statistics: they reveal how many records {holder}, the means of the features and of the target, "
        "and how all of these vary together"
    )


def describe_metrics(task: str) -> str:
    """Describe what an evaluation of the task sends besides class counts."""
    return ", with ".join(filter(None, (METRICS, task_spec(task).sends)))


def describe_summary(*, has_class_counts: bool, is_summed: bool = False) -> str:
    """Describe the data summary."""
    classes = "records per class, " if has_class_counts else ""
    when = "with each evaluation" if is_summed else "on joining"
    return (
        f"{when}, a data summary: {classes}a histogram of text lengths, the numbers of truncated, empty and "
        "duplicate records, and one digest each of all training and all test records"
    )
