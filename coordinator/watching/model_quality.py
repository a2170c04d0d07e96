"""Whether the latest evaluated adapter beats the majority-class baseline, as a pure function of its report."""

import json
from functools import lru_cache

from raflora.common.reports.report import beats_baseline, deciding_metric
from raflora.coordinator.federation.rounds import RoundRecord

NO_BETTER = "the model is no better than the baseline"


def baseline_warning(record: RoundRecord, *, is_central: bool) -> str:
    """Return a warning unless the 95 % interval of the deciding metric lies above the baseline, else ""."""
    pooled = record.pooled_of(is_central=is_central) or record.pooled_of(is_central=not is_central)
    found = _shortfall(pooled.report_json) if pooled is not None and pooled.report_json else ""
    return found and f"{NO_BETTER} in round {record.number}: {found}; look at the per-class results and `raflora data`"


@lru_cache(maxsize=2)
def _shortfall(report_json: str) -> str:
    report = json.loads(report_json)
    name = deciding_metric(of_entities=report["of_entities"])
    estimate, baseline = report["metrics"].get(name), report["baseline"].get(name)
    if estimate is None or beats_baseline(estimate["low"], baseline):
        return ""
    if report["of_entities"]:
        return "it finds no entity"
    value, low, high, chance = (f"{100 * share:.1f}" for share in (*estimate.values(), baseline))
    return (
        f"its balanced accuracy is {value} % (95 % interval {low} to {high}), and always predicting the most frequent "
        f"class gets {chance} %"
    )
