"""Sums over sites: the quantities that sites add up, each declared once.

A declaration yields the policy switch, the consent text, the marks in the egress log and, unless the quantity has a
released format of its own, its validation, its noise and its place in the evaluation's request and journal events.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from raflora.common.errors import InvalidRequest
from raflora.common.modes import Protection
from raflora.common.reports import answer_scores, leakage
from raflora.common.reports.calibration import TEMPERATURES
from raflora.common.reports.counts import CountLimits
from raflora.common.reports.knowledge import FACT_COUNTS, QUESTION_COUNTS, UNLEARNED_SITES
from raflora.common.reports.sums import ANSWER_SCORES, CHRF_SCORES, LEAKAGE, Sums
from raflora.common.tasks import Target, task_spec
from raflora.common.text import disclosure


@dataclass(frozen=True)
class Wording:
    """What the words for a quantity depend on."""

    task: str
    holder: str  # "you have" or "a site has"
    has_class_counts: bool
    min_cell_size: int = 1
    is_summed: bool = False  # in the secure sum of each evaluation


@dataclass(frozen=True)
class Quantity:
    """Something that each site computes from its records, and whose sum over the sites the federation uses."""

    name: str  # in the policy, on the wire, in the journal and in the egress log; it can never change
    mark: str  # records the offer in the egress log's join entry; it can never change
    words: Callable[[Wording], str]  # for the consent text
    switch: str  # the first part of the policy switch's description; empty: other settings decide whether it is sent
    follows: tuple[str, ...] = ("may_send_metrics",)  # an unset switch is off if one of these is false
    left_out: Callable[[CountLimits], str] = lambda _: ""  # what a site hides if the coordinator can read its part
    targets: Collection[Target] = tuple(Target)  # of the tasks that have the quantity
    is_sensitive: bool = True  # with secure aggregation, it is summed securely or not at all
    is_fixed: bool = False  # some of it is the same for every adapter, so secure sums of it keep their members
    size: int = 0  # the number of its values, which come with each evaluation; 0: it has a format of its own
    bound: float = 0.0  # each value lies between 0 and this, times the number of evaluated records
    protections: Collection[Protection] = (Protection.PLAIN, Protection.SECURE)  # of the federations that have it
    clip: float = 1.0  # in a private federation, the largest length of one record's or person's values
    is_uploaded: bool = False  # it comes from the training records, and is sent and protected like an update
    is_requested: bool = False  # it comes only in a round of its own
    counts_test_records: bool = True  # otherwise `bound` holds whatever their number

    @property
    def title(self) -> str:
        """The name in messages."""
        return self.name.replace("_", " ")

    @property
    def setting(self) -> str:
        """The key of the policy switch."""
        return f"may_send_{self.name}"

    @property
    def description(self) -> str:
        """The policy switch's entry in the settings reference."""
        others = f"{' or '.join(f'`{key}`' for key in self.follows)} is false or " if self.follows else ""
        noised = "sent only as noised sums" if Protection.PRIVATE in self.protections else "never sent"
        return (
            f"{self.switch} With `privacy`, {noised}. Unset: true, unless {others}this worker has already joined "
            "without this offer."
        )


HEAD_STATISTICS = Quantity(
    name="head_statistics",
    mark="; offers head statistics",
    words=lambda to: disclosure.describe_statistics(to.task, to.holder),
    switch="Whether to send head statistics to a federation with a closed-form head. They reveal the number of records "
    "and the mean features of each class.",
    follows=(),
    left_out=lambda limits: f"classes with fewer than {limits.min_class_records} records are left out",
    protections=tuple(Protection),
    is_uploaded=True,
)
CLASS_COUNTS = Quantity(
    name="class_counts",
    mark="; offers class counts",
    words=lambda to: disclosure.CLASS_COUNTS if to.min_cell_size == 1 else disclosure.CLASS_COUNTS.rpartition(",")[0],
    switch="Whether to send counts per class: a confusion matrix and score histograms with each evaluation, and the "
    "records per class in the data summary.",
    follows=("may_send_metrics", HEAD_STATISTICS.setting),
    left_out=lambda limits: (
        f"classes with fewer than {max(limits.min_cell_size, limits.min_class_records)} records are left out; "
        + ("policy.min_cell_size hides small cells" if limits.min_cell_size == 1 else "")
        + (f"no cell or bin holds fewer than {limits.min_cell_size} records" if limits.min_cell_size > 1 else "")
    ),
    targets=(Target.CLASS, Target.TAGS, Target.LABEL_SET),
    is_fixed=True,
)
DATA_SUMMARY = Quantity(
    name="data_summary",
    mark="; sends a data summary",
    words=lambda to: disclosure.describe_summary(has_class_counts=to.has_class_counts, is_summed=to.is_summed),
    switch="Whether to send the data summary that `raflora data` shows.",
    is_sensitive=False,
    is_fixed=True,
)
CALIBRATION = Quantity(
    name="calibration",
    mark="; offers calibration sums",
    words=lambda _: (
        f"with each evaluation, calibration sums: the number of test labels, and their loss at {len(TEMPERATURES)} "
        "temperatures"
    ),
    switch="Whether to send the test loss at several temperatures, with which exports are calibrated.",
    targets=(Target.CLASS, Target.TAGS),
    size=1 + len(TEMPERATURES),
    bound=1e9,
)
LEAKAGE_COUNTS = Quantity(
    name=LEAKAGE,
    mark="; offers a leakage test",
    words=lambda _: (
        "if the operator asks for a leakage test: how many training and test records fall into each rank of the "
        "model's confidence, and how many texts it continues verbatim"
    ),
    switch="Whether to send the histograms of a leakage test, if the operator asks for one.",
    size=leakage.SIZE,
    bound=1e9,
    is_requested=True,
)
ANSWER_SUMS = Quantity(
    name=ANSWER_SCORES,
    mark="; offers answer scores",
    words=lambda _: (
        "when training ends, for a sample of the test records: whether the references are free texts, how many are "
        "JSON, and the summed scores of a constant answer and of the model before and after training, but no answer"
    ),
    switch="Whether to send the summed scores of a language model's generated answers when training ends.",
    targets=(Target.TEXT,),
    is_fixed=True,
    size=answer_scores.SIZE,
    bound=1.0,
    protections=tuple(Protection),
    clip=answer_scores.SENSITIVITY,
    is_requested=True,
)
CHRF_SUMS = Quantity(
    name=CHRF_SCORES,
    mark="; offers chrF scores",
    words=lambda _: "with those scores, the same sums of chrF",
    switch="Whether to send the summed chrF of the same answers beside the answer scores.",
    follows=("may_send_metrics", ANSWER_SUMS.setting),
    targets=(Target.TEXT,),
    is_fixed=True,
    size=len(answer_scores.CHRF_PLACES),
    bound=1.0,
)
LOSS_SPREAD = Quantity(
    name="loss_spread",
    mark="; offers the spread of the loss",
    words=lambda _: "with each evaluation, the variance of the loss over the test records",
    switch="Whether to send the variance of a language model's loss over the test records, which gives its interval.",
    targets=(Target.TEXT,),
    size=2,  # the number of records, and the sum of their squared deviations from the site's loss
    bound=1e9,
)
KNOWN_FACTS = Quantity(
    name=FACT_COUNTS,
    mark="; offers fact counts",
    words=lambda _: "with each evaluation, the numbers of facts in the training records and of those that are known",
    switch="Whether to send how many facts the training records state, and how many of them the model knows. The run's "
    "length follows these counts.",
    targets=(Target.TEXT,),
    is_fixed=True,
    size=2,
    bound=1e9,
    counts_test_records=False,
)
RIGHT_REPLIES = replace(
    KNOWN_FACTS,
    name=QUESTION_COUNTS,
    mark="; offers question counts",
    words=lambda _: "with each evaluation, the numbers of any questions in data.questions and of the right replies",
    switch="Whether to send how many `data.questions` there are, and how many of them the model answers right.",
)
UNLEARNED = Quantity(
    name=UNLEARNED_SITES,
    mark="; offers whether facts are missing",
    words=lambda _: (
        "with each evaluation, whether the model still lacks a fifth of any facts; if few sites teach facts, the sum "
        "shows this one bit of theirs"
    ),
    switch="Whether to add to a secure sum if the model still lacks a fifth of the site's facts. The run's length "
    "follows this sum where that of the fact counts is withheld.",
    follows=("may_send_metrics", KNOWN_FACTS.setting),
    targets=(Target.TEXT,),
    size=1,
    bound=1e9,
    protections=(Protection.SECURE,),
    counts_test_records=False,
)
NOISED_COUNTS = Quantity(
    name="noised_counts",
    mark="",
    words=lambda _: "with each evaluation, the numbers of right and wrong answers on the test records, by class if few",
    switch="",  # SitePolicy.sends_noised_counts
    protections=(Protection.PRIVATE,),
)
_DECLARED = (
    HEAD_STATISTICS,
    CLASS_COUNTS,
    DATA_SUMMARY,
    CALIBRATION,
    LEAKAGE_COUNTS,
    ANSWER_SUMS,
    CHRF_SUMS,
    LOSS_SPREAD,
    KNOWN_FACTS,
    RIGHT_REPLIES,
    UNLEARNED,
    NOISED_COUNTS,
)
QUANTITIES = {one.name: one for one in _DECLARED}
SWITCHED = tuple(one for one in _DECLARED if one.switch)
REQUESTED = {one.name: one for one in _DECLARED if one.is_requested}


def checked_sums(sums: Mapping[str, Sequence[float]], num_examples: int, wanted: Collection[str]) -> Sums:
    """Return the sums of an evaluation. Raises InvalidRequest unless each is wanted and fits its declaration."""
    for name, values in sums.items():
        if name not in wanted or not (quantity := QUANTITIES[name]).size:
            raise InvalidRequest(f"sums: {name[:63]!r} is not among those that this federation adds up")
        most = quantity.bound * (num_examples if quantity.counts_test_records else 1)
        if len(values) != quantity.size or not all(0 <= value <= most for value in values):
            raise InvalidRequest(f"{quantity.title}: {len(values)} values; expected {quantity.size} from 0 to {most:g}")
    return {name: tuple(values) for name, values in sums.items()}


def from_noised_sum(quantity: Quantity, values: Sequence[float]) -> Sums:
    """Return a quantity's noised total and, as NAME/variance, the variance of each value's noise.

    `values` are in units of `quantity.clip`, and end with that variance. Raises InvalidRequest if they do not fit.
    """
    if len(values) != quantity.size + 1 or values[-1] < 0:
        raise InvalidRequest(f"{quantity.title}: {len(values)} values; expected {quantity.size} and a variance")
    return {
        quantity.name: tuple(value * quantity.clip for value in values[:-1]),
        f"{quantity.name}/variance": (values[-1] * quantity.clip**2,),
    }


def asked_sums(
    task: str,
    *,
    statistics: bool,
    reports: bool,
    others: Collection[str] = (),
    protection: Protection = Protection.PLAIN,
) -> tuple[str, ...]:
    """Return the names of the known quantities that a handshake with these fields asks for."""
    asked = {**dict.fromkeys(others, True), HEAD_STATISTICS.name: statistics, NOISED_COUNTS.name: True}
    asked |= {CLASS_COUNTS.name: reports, DATA_SUMMARY.name: reports}
    return tuple(one.name for one in quantities_of(task, protection) if asked.get(one.name))


def quantities_of(task: str, protection: Protection) -> tuple[Quantity, ...]:
    """Return the quantities that a federation with this task and this protection can have."""
    target = task_spec(task).target
    return tuple(one for one in _DECLARED if target in one.targets and protection in one.protections)
