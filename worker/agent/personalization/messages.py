"""One-sentence summaries of a site's gain over local-only training, or of why the gain cannot be measured."""

import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from raflora.common.text.formatting import first_few
from raflora.worker.agent.messages import printable
from raflora.worker.agent.personalization.selection import (
    FEW_RECORDS,
    Adapter,
    Outcomes,
    Personalization,
    choose,
    share,
)
from raflora.worker.trainer_protocol import Evaluated

# These two sentences are log event names, so their wording must not change.
ASK_LATER = "`raflora home` says what the federation gained this site, and makes an adapter of its own"
CUSTOM_SCRIPT_HINT = (
    'with home = "afterwards" in its settings this site\'s own code also makes an adapter of its own, and is told what '
    "the federation gained it: start it once more, while the coordinator still answers"
)
PARTIAL_RANGE = (
    "This site keeps the global adapter: it has too few test records in a quarter of the target's range to see whether "
    "another model still predicts such values."
)
DEFERRED = (
    "To see the gain over training alone, run `raflora personalize STATE_DIR`, which takes about as long as all rounds."
)
LOCAL_ONLY = "The local-only adapter knows nothing that other sites have taught; to use it, pass STATE_DIR/local-only."
_NO_COMPARISON = "Cannot compare with local-only training: "
_MORE_RECORDS = " More test records would help (data.test, or your script's evaluation data)."
_NEW_RECORDS = (
    " Set data.test to more than {} new records (or give them to your script): "
    "`raflora personalize STATE_DIR --set data.test=NEW_RECORDS`."
)
_MAX_NAMED_CLASSES = 10
_METRIC_NAMES = {
    "f1": "entity F1",
    "macro_f1": "macro-F1",
    "micro_f1": "micro-F1",
    "r2": "explained variance (R²)",
    "rouge_l": "ROUGE-L",
    "accuracy_norm": "length-normalized accuracy",
    "whole_answers": "wholly correct answers",
}
_NOTABLE = 0.05  # a balanced accuracy this far below the accuracy is reported


def gain_sentence(outcomes: Outcomes) -> str:
    """Describe the site's gain over local-only training, with its 95% confidence interval."""
    count = len(outcomes.home)
    if outcomes.untold:
        return f"{_NO_COMPARISON}{outcomes.untold}."
    if not outcomes.tell_something:
        return no_comparison(count, FEW_RECORDS, "all of one class" if outcomes.num_classes == 1 else "too few")
    name, scores = _compared(outcomes)
    if not outcomes.alone:
        score = f"{name} {_percent(share(scores))} %{_unit(outcomes)}"
        return f"On your {count} test records: {score}; no local-only baseline was trained."
    lead = outcomes.difference(scores, than=outcomes.alone)
    ending = f" {LOCAL_ONLY}" * (-lead.mean > lead.standard_error) + _MORE_RECORDS * (not lead.is_clear)
    return f"On your {count} test records: {_comparison(outcomes)}.{ending}"


def no_comparison(count: int, few: int, why: str = "too few") -> str:
    """Say why so many test records give no comparison, which needs more than `few`."""
    if not count:
        return f"{_NO_COMPARISON}there is no test split; set data.test or data.holdout."
    records = "1 test record is" if count == 1 else f"{count} test records are"
    return f"{_NO_COMPARISON}your {records} {why}.{_NEW_RECORDS.format(few) * (count <= few)}"


def unmeasured_note(classes: Sequence[str], num_classes: int) -> str:
    """Return the sentence to append if the site keeps the global adapter because of these classes, otherwise ""."""
    named = first_few([*map(printable, classes)], _MAX_NAMED_CLASSES)
    return bool(classes) * (
        f" This site keeps the global adapter: it has too few records of {len(classes)} of {num_classes} classes "
        f"({named}) to see whether another model still finds them."
    )


def rare_classes_note(kept: Evaluated, class_names: Sequence[str]) -> str:
    """Return sentences to append if the kept adapter's score hides that it fails on some classes, otherwise ""."""
    figures = kept.metrics
    note = ""
    if "majority_accuracy" in figures:
        accuracy = figures["accuracy"]
        balanced = figures["balanced_accuracy"]
        if kept.metric == "accuracy" and balanced < accuracy - _NOTABLE:
            note += f" The kept adapter's balanced accuracy is {_percent(balanced)} %."
        # An adapter that finds a rare class may rightly have a lower accuracy than the majority class.
        if accuracy <= figures["majority_accuracy"] and (kept.metric == "accuracy" or kept.missed_classes):
            majority = _percent(figures["majority_accuracy"])
            note += f" The kept adapter is no more accurate than always giving the most common class ({majority} %)."
    if missed := [printable(name) for number, name in enumerate(class_names) if number in kept.missed_classes]:
        note += f" The kept adapter finds none of the test records of: {first_few(missed, _MAX_NAMED_CLASSES)}."
    return note


def metric_name(metric: str) -> str:
    """Return the name of a metric as people read it."""
    return _METRIC_NAMES.get(metric, metric.replace("_", " "))


def reason_in(sentence: str) -> str:
    """Extract the reason from a gain sentence that contains no result."""
    stored_by_0_3_0 = "What the federation gained you cannot be told: "
    advice = r"\d+".join(map(re.escape, _NEW_RECORDS.partition(" (")[0].split("{}"))) + r".*?`\."
    return re.sub(advice, "", sentence.removeprefix(_NO_COMPARISON).removeprefix(stored_by_0_3_0))


def with_state_dir(sentence: str, state_dir: Path) -> str:
    """Fill in the folder of a stored sentence's commands. The model card shows that sentence, so it has no path."""
    return sentence.replace("STATE_DIR", shlex.quote(str(state_dir)))


def first_sentence(outcomes: Outcomes) -> str:
    """Describe the preliminary result, before the local-only baseline is trained."""
    federated, personalized = (_percent(share(one)) for one in (outcomes.together, outcomes.home))
    how = (
        "with your class prior"
        if outcomes.personalization is Personalization.CLASS_PRIOR
        else "after local fine-tuning"
    )
    return (
        f"First result, on your {len(outcomes.home)} test records: global adapter {federated} %, {how} "
        f"{personalized} %{_unit(outcomes)}. The local-only baseline is trained next."
    )


def sentence_so_far(outcomes: Outcomes, part: float) -> str:
    """Describe the provisional result after the fraction `part` of local-only training."""
    name, scores = _compared(outcomes)
    return (
        f"Provisional, after {100 * part:.0f} % of local-only training: local-only {_percent(share(outcomes.alone))} % "
        f"so far, {name} {_percent(share(scores))} %{_unit(outcomes)}. The baseline may still catch up."
    )


def _compared(outcomes: Outcomes) -> tuple[str, Sequence[float]]:
    """Return the name and scores of the kept adapter, or of the personalized one if the local-only one is kept."""
    return ("federated", outcomes.together) if choose(outcomes) is Adapter.TOGETHER else ("personalized", outcomes.home)


def _comparison(outcomes: Outcomes) -> str:
    """Format the local-only score, the score that is compared with it, and their difference."""
    name, scores = _compared(outcomes)
    gained = outcomes.difference(scores, than=outcomes.alone)
    # Subtract the rounded scores, so that the difference matches the numbers shown.
    points = _rounded(share(scores)) - _rounded(share(outcomes.alone))
    verdict = "" if gained.is_clear else ": too close to tell"
    return (
        f"local-only {_percent(share(outcomes.alone))} %, {name} {_percent(share(scores))} %{_unit(outcomes)} "
        f"({points:+.1f} +/- {_percent(gained.give_or_take)} at 95 % confidence{verdict})"
    )


def _unit(outcomes: Outcomes) -> str:
    return f" {metric_name(outcomes.metric)}" if outcomes.metric else ""


def _percent(part: float) -> str:
    return f"{_rounded(part):.1f}"


def _rounded(part: float) -> float:
    return round(100 * part, 1)
