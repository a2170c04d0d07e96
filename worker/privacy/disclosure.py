"""What the privacy budget does not cover and leaves all the same: numbers, as the site's policy lets them be told.

All that leaves and follows from the number of records goes through here.
"""

from collections.abc import Mapping
from dataclasses import replace

from raflora.worker.config import SitePolicy
from raflora.worker.messages import PrivacyClaim, Progress, Task, TaskKind
from raflora.worker.privacy.budget import delta_of

_DIGITS = 2


def told_examples(policy: SitePolicy, num_examples: int) -> int:
    """The number of records; if it is rounded, downwards."""
    if not policy.hides_num_examples:
        return num_examples
    unit: int = 10 ** max(0, len(str(num_examples)) - _DIGITS)
    return num_examples // unit * unit


def told_speed(policy: SitePolicy, measured: float) -> float:
    """Seconds of a training, or examples a second: both together would tell the number of records."""
    return _rounded(measured) if policy.hides_num_examples else measured


def told_progress(policy: SitePolicy, task: Task, progress: Progress) -> Progress:
    """Without the steps, where their number follows from that of the records."""
    if not policy.hides_num_examples or (task.kind is TaskKind.TRAIN and task.plan.local_steps):
        return progress
    return replace(progress, step=0, total_steps=0)


def claim_of(policy: SitePolicy, num_examples: int) -> PrivacyClaim | None:
    """What the coordinator is told of the site's budget; delta to one digit, and by the number of records as told."""
    if policy.privacy is None:
        return None
    delta = delta_of(policy.privacy, told_examples(policy, num_examples))
    return PrivacyClaim(policy.privacy.epsilon, float(f"{delta:.0e}"))


def told_metrics(policy: SitePolicy, metrics: Mapping[str, float]) -> Mapping[str, float]:
    """Losses and accuracies: none, rounded to two digits, or as they are."""
    if not policy.may_send_metrics or (policy.privacy is not None and policy.privacy.metrics == "withheld"):
        return {}
    if policy.privacy is None or policy.privacy.metrics == "exact":
        return metrics
    return {name: _rounded(value) for name, value in metrics.items()}


def _rounded(value: float) -> float:
    return float(f"{value:.{_DIGITS}g}")
