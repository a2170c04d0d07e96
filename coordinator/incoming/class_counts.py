"""Validation of the class counts that arrive with an evaluation."""

from base64 import b64encode

from raflora.common.errors import InvalidRequest
from raflora.common.reports.counts import CountsStatus, class_names, decode_counts
from raflora.common.tasks import Target, task_spec
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.rounds import Evaluation

_MAX_WORDS = 131_072  # per example, the largest data.max_length


def with_counts(evaluation: Evaluation, content: bytes, status: str, config: CoordinatorConfig) -> Evaluation:
    """Return the evaluation with its counts. Raises InvalidRequest if they do not fit it or the federation."""
    if not content:
        is_reason = status in set(CountsStatus) - {CountsStatus.SENT, CountsStatus.REDUCED}
        return Evaluation(evaluation.num_examples, evaluation.metrics, counts_status=status if is_reason else "")
    counts = decode_counts(content)
    task = config.model.task
    num_classes = len(class_names(task, config.model.labels))
    kind = task_spec(task).counts_matches, task_spec(task).target is Target.LABEL_SET
    if (counts.num_classes, counts.of_entities, counts.of_label_sets) != (num_classes, *kind):
        raise InvalidRequest(f"class counts: found {counts.num_classes} classes; this {task} task has {num_classes}")
    most = evaluation.num_examples * (_MAX_WORDS if counts.of_entities else 1)
    sizes = (sum(n for _, _, n in bins) for side in (counts.positives, counts.negatives) for bins in side.values())
    # Sites round small cells up, to at most twice their records in total.
    is_total_right = counts.total <= 2 * most if counts.is_reduced or counts.of_entities else counts.total == most
    if not is_total_right or not max(sizes, default=0) <= counts.num_scored <= most:
        raise InvalidRequest(
            f"class counts: {counts.total} predictions and {counts.num_scored} scores do not fit an evaluation on "
            f"{evaluation.num_examples} examples"
        )
    sent = CountsStatus.REDUCED if counts.is_reduced else CountsStatus.SENT
    encoded = b64encode(content).decode()
    return Evaluation(evaluation.num_examples, evaluation.metrics, counts=encoded, counts_status=sent.value)
