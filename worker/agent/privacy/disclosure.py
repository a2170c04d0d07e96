"""Rounding and withholding of reported values that the privacy budget does not cover, according to the site policy.

Every outgoing value that depends on the number of records passes through this module.
"""

from collections.abc import Mapping
from dataclasses import replace

from raflora.common.reports.combined_metrics import TARGET_MEAN, TARGET_SD
from raflora.common.reports.sums import ANSWER_SCORES
from raflora.common.telemetry.metric_names import OF_REFERENCES
from raflora.worker.agent.messages import PrivacyClaim, Progress, Task, TaskKind
from raflora.worker.agent.privacy.budget import delta_of, sum_delta
from raflora.worker.policy_config import SitePolicy

_DIGITS = 2


def reported_examples(policy: SitePolicy, num_examples: int) -> int:
    """Return the number of records to report, rounded down if the policy hides the exact count."""
    if not policy.hides_num_examples:
        return num_examples
    unit: int = 10 ** max(0, len(str(num_examples)) - _DIGITS)
    return num_examples // unit * unit


def reported_speed(policy: SitePolicy, measured: float) -> float:
    """Return a training time or throughput to report. Exact values of both would reveal the number of records."""
    return _rounded(measured) if policy.hides_num_examples else measured


def reported_progress(policy: SitePolicy, task: Task, progress: Progress) -> Progress:
    """Return the progress to report, without step counts if they would reveal the number or lengths of records."""
    if task.masked and task.evaluation.method == ANSWER_SCORES:  # its steps count the references of each length
        return replace(progress, step=0, total_steps=0)
    if not policy.hides_num_examples or (task.kind is TaskKind.TRAIN and task.plan.local_steps):
        return progress
    return replace(progress, step=0, total_steps=0)


def claim_of(
    policy: SitePolicy, num_examples: int, *, of_sums: bool = False, is_noised: bool = False
) -> PrivacyClaim | None:
    """Return the privacy budget to report. Delta has one significant digit and uses the reported record count."""
    if policy.privacy is None:
        return None
    delta = (sum_delta if of_sums or is_noised else delta_of)(policy.privacy, reported_examples(policy, num_examples))
    return PrivacyClaim(policy.privacy.epsilon, float(f"{delta:.0e}"), of_sums and policy.privacy.shared_noise)


def reported_metrics(policy: SitePolicy, metrics: Mapping[str, float]) -> Mapping[str, float]:
    """Return the losses and accuracies to report: none, rounded to two significant digits, or exact."""
    if not policy.may_send_metrics or (policy.privacy is not None and policy.privacy.withholds_metrics):
        return {}
    if policy.privacy is None or policy.privacy.metrics == "exact":
        return metrics
    return {name: _rounded(value) for name, value in metrics.items()}


def reported_evaluation(policy: SitePolicy, metrics: Mapping[str, float], num_examples: int) -> Mapping[str, float]:
    """Return an evaluation's metrics to report. The targets' moments are sent exactly or not at all."""
    moments = {TARGET_MEAN, TARGET_SD}
    withheld = set[str]()
    if moments <= metrics.keys() and num_examples < max(policy.min_class_records, policy.min_cell_size):
        withheld = {*moments, "r2"}  # R² and the RMSE together give the standard deviation
    elif policy.privacy is not None and policy.privacy.metrics == "rounded":
        withheld = moments  # the means' rounding errors would count as variance between the sites
    if policy.privacy is not None:  # these come from the training records, without noise
        withheld = withheld | OF_REFERENCES
    return reported_metrics(policy, {name: value for name, value in metrics.items() if name not in withheld})


def _rounded(value: float) -> float:
    return float(f"{value:.{_DIGITS}g}")
