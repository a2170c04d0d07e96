"""Whether the latest evaluated adapter beats the majority-class baseline, as a pure function of the state."""

import json
from functools import lru_cache
from itertools import zip_longest

from raflora.common.reports.data_summary import WITHHELD
from raflora.common.reports.report import beats_baseline, class_coverage, deciding_metric, wilson
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.state import State
from raflora.coordinator.watching.private_quality import chance_shortfall

NO_BETTER = "the model is no better than the baseline"


def baseline_warning(state: State, record: RoundRecord) -> str:
    """Return a warning unless the 95 % interval of the deciding metric lies above the baseline, else ""."""
    if found := chance_shortfall(record):
        return f"{NO_BETTER} in round {record.number}: {found}"
    is_central = state.known_rules.stopping.is_central
    pooled = record.pooled_of(is_central=is_central) or record.pooled_of(is_central=not is_central)
    found = _shortfall(pooled.report_json) if pooled and pooled.report_json else _accuracy_shortfall(state, record)
    return found and f"{NO_BETTER} in round {record.number}: {found}; look at the per-class results and `raflora data`"


def _accuracy_shortfall(state: State, record: RoundRecord) -> str:
    """Without class counts from an evaluation, estimate the baseline from the classes of the training records."""
    right = 0.0
    expected = list[float]()
    for client_id, _, result in record.evaluations:
        data = state.clients[client_id].profile.data if client_id in state.clients else None
        if data is None or not any(data.class_counts) or WITHHELD in data.class_counts:
            continue
        if "accuracy" in result.metrics and not result.is_copy:
            right += result.metrics["accuracy"] * result.num_examples
            scale = result.num_examples / sum(data.class_counts)
            expected = [a + n * scale for a, n in zip_longest(expected, data.class_counts, fillvalue=0)]
    if not expected:
        return ""
    accuracy = wilson(right, sum(expected))
    baseline = max(expected) / sum(expected)
    if beats_baseline(accuracy.low or 0.0, baseline):
        return ""
    return (
        f"its accuracy is {100 * accuracy.value:.1f} %, and always predicting the most frequent class gets about "
        f"{100 * baseline:.1f} %"
    )


@lru_cache(maxsize=2)
def _shortfall(report_json: str) -> str:
    report = json.loads(report_json)
    name = deciding_metric(of_entities=report["of_entities"])
    estimate = report["metrics"].get(name)
    baseline = report["baseline"].get(name)
    if estimate is None or beats_baseline(estimate["low"], baseline):
        return ""
    if report["of_entities"]:
        has_label_sets = "micro_f1" in report["metrics"]
        return "it predicts almost no label correctly" if has_label_sets else "it finds no entity"
    value, low, high, chance = (f"{100 * share:.1f}" for share in (*estimate.values(), baseline))
    coverage = class_coverage([one["support"] for one in report["classes"]], is_reduced=report["is_reduced"])
    figure = f"{value} % {coverage}".rstrip()
    interval = "approximate interval" if report["is_reduced"] else "95 % interval"
    return (
        f"its balanced accuracy is {figure} ({interval} {low} to {high}), and always predicting the most frequent "
        f"class gets {chance} %"
    )
