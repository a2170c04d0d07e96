"""Class counts: the confusion matrix and score histograms of an evaluation, their sum and their encoding.

Counts add up: the sum over several sites describes their pooled predictions. counting.py makes them and report.py
turns them into metrics. This module uses only the standard library, so that the state machine may import it.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

from raflora.common.errors import InvalidRequest
from raflora.common.tasks import Target, task_spec

MAX_CLASSES = 2048  # a task with more classes reports no class counts
MAX_COUNT_BYTES = 256 << 10  # of one site's encoded counts
CALIBRATION_BINS = 15  # equal-width bins of confidence, as in Guo et al. (2017) and torchmetrics
CONFIDENCE_UNITS = 1_000_000  # confidences are summed as integers, so that the order of sites does not matter
_FORMAT = 1
_MAX_NUMBER_BITS = 56

# The lowest score, the highest score and the number of records. A score is an integer that grows with the probability.
type Bin = tuple[int, int, int]
type Histograms = Mapping[int, tuple[Bin, ...]]  # by class index; bins ascend, and overlap in a sum


class CountsStatus(StrEnum):
    """Whether a site sends class counts or another sum over sites, or why not. Journals store these values."""

    SENT = "sent"
    REDUCED = "reduced"  # sent, but small classes were left out or small cells were rounded
    POLICY = "policy"
    TOO_FEW = "too_few"
    DIFFERENTIAL_PRIVACY = "differential_privacy"
    SECURE_AGGREGATION = "secure_aggregation"
    CUSTOM_SCRIPT = "custom_script"
    TOO_LARGE = "too_large"
    EVALUATOR = "evaluator"
    SUMMED = "summed"
    NOT_SUMMED = "not_summed"  # offered for a secure sum that does not include them


_EXPLANATIONS: Mapping[str, str] = {
    CountsStatus.SENT: "reported in full",
    CountsStatus.REDUCED: "small classes or cells are left out or rounded by the site's policy",
    CountsStatus.POLICY: "withheld by the site's policy",
    CountsStatus.TOO_FEW: "withheld because a class has fewer records than the site's policy.min_class_records",
    CountsStatus.DIFFERENTIAL_PRIVACY: "withheld under differential privacy",
    CountsStatus.SECURE_AGGREGATION: "withheld under secure aggregation without aggregation.secure_reports",
    CountsStatus.CUSTOM_SCRIPT: "not reported by a custom training script",
    CountsStatus.TOO_LARGE: "not reported because there are too many classes",
    CountsStatus.EVALUATOR: "not reported by a site that only evaluates",
    CountsStatus.SUMMED: "reported only as part of the secure sum of each evaluation",
    CountsStatus.NOT_SUMMED: "left out of the secure sum",
}


@dataclass(frozen=True)
class CountLimits:
    """The disclosure and size limits on class counts. The defaults hide nothing."""

    min_class_records: int = 1  # the records of a smaller class are left out
    min_cell_size: int = 1  # no confusion cell and no histogram bin holds fewer records, unless it is empty
    max_bytes: int = MAX_COUNT_BYTES  # histograms are coarsened to fit


@dataclass(frozen=True)
class ClassCounts:
    """The additive summary of a set of predictions."""

    num_classes: int
    confusion: Mapping[tuple[int, int], int]  # by (true class, predicted class); empty cells are omitted
    positives: Histograms = field(default_factory=dict)  # each class's scores on its own records
    negatives: Histograms = field(default_factory=dict)  # each class's scores on all other records
    # Per confidence bin, the sum of the confidences minus the number of correct predictions, in CONFIDENCE_UNITS.
    calibration: tuple[int, ...] = (0,) * CALIBRATION_BINS
    num_scored: int = 0  # the records behind `calibration`; 0: there were no probabilities
    of_entities: bool = False  # `confusion` counts entities, and the index `num_classes` stands for "no entity"
    # With entities, the scores are those of words. By type: the words outside such entities that were given the type.
    false_words: Mapping[int, int] = field(default_factory=dict)
    is_reduced: bool = False  # CountLimits left out records, or rounds small cells
    of_label_sets: bool = False  # with `of_entities`: each label of a record counts as an entity, and scores as a word

    @property
    def total(self) -> int:
        """The sum of the confusion matrix."""
        return sum(self.confusion.values())


def explain_status(status: str) -> str:
    """Describe a CountsStatus. It is empty if the worker has sent none."""
    return _EXPLANATIONS.get(status, "not reported by this worker's version")


def entity_types(tags: Sequence[str]) -> tuple[str, ...]:
    """Return the entity types of BIO tags, in the order in which counts index them."""
    return tuple(sorted({tag[2:] for tag in tags if tag != "O"}))


def class_names(task: str, labels: Sequence[str]) -> tuple[str, ...]:
    """Return the names of the classes that a task counts, or () if it has none."""
    target = task_spec(task).target
    if target is Target.TAGS:
        return entity_types(labels)
    return tuple(labels) if target in (Target.CLASS, Target.LABEL_SET) else ()


def small_classes(records: Sequence[int], minimum: int) -> frozenset[int]:
    """Return the classes to withhold, given the number of records of each.

    The total is known, so further classes are withheld, smallest first, until the withheld records reach the minimum.
    """
    hidden = set()
    num_hidden = 0
    for count, index in sorted((count, index) for index, count in enumerate(records) if count):
        if count >= minimum and not 0 < num_hidden < minimum:
            break
        hidden.add(index)
        num_hidden += count
    return frozenset(hidden)


def add_counts(parts: Sequence[ClassCounts]) -> ClassCounts:
    """Return the counts of the pooled predictions. Raises ValueError unless all parts have the same classes."""
    if len({(part.num_classes, part.of_entities, part.of_label_sets) for part in parts}) != 1:
        raise ValueError("class counts: expected at least one part, and the same classes in all parts")
    confusion = Counter[tuple[int, int]]()
    false_words = Counter[int]()
    for part in parts:
        false_words.update(part.false_words)
        confusion.update(part.confusion)
    return ClassCounts(
        num_classes=parts[0].num_classes,
        confusion=dict(confusion),
        positives=_add_histograms([part.positives for part in parts]),
        negatives=_add_histograms([part.negatives for part in parts]),
        calibration=tuple(map(sum, zip(*(part.calibration for part in parts), strict=True))),
        num_scored=sum(part.num_scored for part in parts),
        of_entities=parts[0].of_entities,
        false_words=dict(false_words),
        is_reduced=any(part.is_reduced for part in parts),
        of_label_sets=parts[0].of_label_sets,
    )


def encode_counts(counts: ClassCounts) -> bytes:
    """Encode counts as a sequence of unsigned LEB128 numbers, in this order.

    - The format (1), the number of classes K, what is counted (0: records, 1: entities, 2: the labels of label sets,
      which are encoded like entities), whether small counts were hidden, and the number of scored records or words.
    - For each of 15 confidence bins, the sum of the confidences minus the correct predictions, in millionths, as
      `2 * abs(value) + (value < 0)`.
    - The number of cells that are not 0, and for each the number of places skipped and its count minus 1. A cell's
      place is `true * (K + 1) + predicted`, and K stands for no entity.
    - If any record was scored, for each class: for entities, the number of words wrongly given this type; then the
      histogram of the class's own records and that of the others.

    A histogram is its number of bins, and for each its lowest score minus that of the previous bin, its count minus 1
    and, if the count exceeds 1, its width. A score is `round((log_odds + 750) * 2^20)`, with log-odds from -750 to 40.
    """
    content = bytearray()
    for number in _numbers_of(counts):
        rest = number
        while rest > 0x7F:
            content.append(rest & 0x7F | 0x80)
            rest >>= 7
        content.append(rest)
    return bytes(content)


def decode_counts(content: bytes) -> ClassCounts:
    """Decode counts from any sender. Raises InvalidRequest if they are malformed."""
    numbers = _numbers_in(content)
    try:
        counts = _counts_from(numbers)
    except StopIteration:
        raise InvalidRequest(f"class counts: {len(content)} bytes end before the last value") from None
    if next(numbers, None) is not None:
        raise InvalidRequest("class counts: bytes follow the last value")
    if sum(map(abs, counts.calibration)) > counts.num_scored * CONFIDENCE_UNITS:
        raise InvalidRequest(f"class counts: a calibration error above 1 on {counts.num_scored} records")
    return counts


def _add_histograms(parts: Sequence[Histograms]) -> Histograms:
    bins: dict[int, list[Bin]] = {}
    for part in parts:
        for index, histogram in part.items():
            bins.setdefault(index, []).extend(histogram)
    return {index: tuple(sorted(found)) for index, found in bins.items()}


def _numbers_of(counts: ClassCounts) -> Iterator[int]:
    kind = int(counts.of_entities) + int(counts.of_label_sets)
    yield from (_FORMAT, counts.num_classes, kind, int(counts.is_reduced), counts.num_scored)
    yield from (2 * abs(gap) + (gap < 0) for gap in counts.calibration)
    yield len(counts.confusion)
    previous = -1
    for (true, predicted), count in sorted(counts.confusion.items()):
        place = true * (counts.num_classes + 1) + predicted
        yield from (place - previous - 1, count - 1)
        previous = place
    for index in range(counts.num_classes if counts.num_scored else 0):
        if counts.of_entities:
            yield counts.false_words.get(index, 0)
        for histogram in (counts.positives.get(index, ()), counts.negatives.get(index, ())):
            yield len(histogram)
            previous = 0
            for low, high, count in histogram:
                yield from (low - previous, count - 1, high - low) if count > 1 else (low - previous, 0)
                previous = low


def _numbers_in(content: bytes) -> Iterator[int]:
    number = shift = 0
    for byte in content:
        number |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            yield number
            number = shift = 0
        elif shift >= _MAX_NUMBER_BITS:
            raise InvalidRequest(f"class counts: a number of more than {_MAX_NUMBER_BITS} bits")
    if shift:
        raise InvalidRequest("class counts: the last number is incomplete")


def _counts_from(numbers: Iterator[int]) -> ClassCounts:
    version, num_classes, of_entities, is_reduced, num_scored = [next(numbers) for _ in range(5)]
    if version != _FORMAT or not 0 < num_classes <= MAX_CLASSES:
        raise InvalidRequest(
            f"class counts: format {version} with {num_classes} classes; expected format {_FORMAT} with 1 to "
            f"{MAX_CLASSES}"
        )
    signed = [next(numbers) for _ in range(CALIBRATION_BINS)]
    confusion = {}
    place = -1
    size = num_classes + bool(of_entities)
    for _ in range(next(numbers)):
        place += next(numbers) + 1
        cell = divmod(place, num_classes + 1)
        if max(cell) >= size or min(cell) == num_classes:
            raise InvalidRequest(f"class counts: the cell {cell} is outside a matrix of {num_classes} classes")
        confusion[cell] = next(numbers) + 1
    positives = dict[int, tuple[Bin, ...]]()
    negatives = dict[int, tuple[Bin, ...]]()
    false_words = {}
    for index in range(num_classes if num_scored else 0):
        if of_entities and (count := next(numbers)):
            false_words[index] = count
        for side in (positives, negatives):
            if histogram := _histogram_from(numbers):
                side[index] = histogram
    calibration = tuple(-(gap // 2) if gap % 2 else gap // 2 for gap in signed)
    counts = ClassCounts(num_classes, confusion, positives, negatives, calibration, num_scored, bool(of_entities))
    return replace(counts, false_words=false_words, is_reduced=bool(is_reduced), of_label_sets=of_entities == 2)


def _histogram_from(numbers: Iterator[int]) -> tuple[Bin, ...]:
    bins = []
    low = 0
    for _ in range(next(numbers)):
        low += next(numbers)
        count = next(numbers) + 1
        bins.append((low, low + next(numbers) if count > 1 else low, count))
    return tuple(bins)
