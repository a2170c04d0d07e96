"""The accuracy cost of privacy budgets, as measured in docs/results/private.csv, and a curve fitted to it."""

import csv
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from raflora.cli.planning.dp_forecast import LORA, UtilityCurve, noise_multipliers, signal_to_noise
from raflora.worker.config import PrivacyPolicy

TABLE = "results/private.csv"  # relative to the manual's folder
BATCH = 256
STEPS = 100
RANK = 32
UNTRAINED = 62.2  # accuracy on BANKING77, from the table's header comment
TRAINING_TEXTS = 5850  # likewise, the size of BANKING77
_CORE = "core"
# Shares outside this range carry no further information, and are clamped.
_LEAST = 0.02
_MOST = 0.98
_CORE_ONLY_NOTE = "The privacy estimate is based on measurements with LoRA factors, not with core matrices."
_EXTRA_CORE = (
    "adapter.core: a site with a privacy budget trains only its rank slice, so the privacy estimate, which is based on "
    "measurements with LoRA factors, describes that slice."
)


@dataclass(frozen=True)
class BudgetCost:
    """The measured result of one federation with a privacy budget."""

    kind: tuple[int, float, int, int, int]  # sites, epsilon, batch size, total steps, rank
    records: int  # per site
    kept: float  # fraction of the accuracy gain that the same training achieves without differential privacy


def costs_in(table: Path, method: str) -> Iterator[BudgetCost]:
    """Yield the table's results for one method."""
    rows = [row for row in rows_in(table) if row["method"] == method]
    without = {row["sites"]: float(row["accuracy"]) for row in rows if not row["epsilon"]}
    for row in rows:
        if row["epsilon"] and row["sites"] in without:
            sites = int(row["sites"])
            gain = without[row["sites"]] - UNTRAINED
            kind = (sites, float(row["epsilon"]), BATCH, STEPS, RANK)
            yield BudgetCost(kind, TRAINING_TEXTS // sites, (float(row["accuracy"]) - UNTRAINED) / gain)


def rows_in(table: Path) -> list[Mapping[str, str]]:
    """Read the rows of a CSV file, skipping its comment lines."""
    lines = table.read_text(encoding="utf-8").splitlines()
    return list(csv.DictReader(line for line in lines if not line.startswith("#")))


def utility_curve_for(table: Path, *, trains_core: bool, has_extra_core: bool) -> tuple[UtilityCurve, tuple[str, ...]]:
    """Return the utility curve for the trained parameters, and notes on how well it applies."""
    if trains_core:
        measured = _fitted(tuple(costs_in(table, _CORE))) if table.is_file() else None
        return (LORA, (_CORE_ONLY_NOTE,)) if measured is None else (measured, ())
    return LORA, ((_EXTRA_CORE,) if has_extra_core else ())


def _fitted(costs: tuple[BudgetCost, ...]) -> UtilityCurve | None:
    """Fit the curve's midpoint, or return None without data. The few results cannot fix a slope, so LoRA's is used."""
    if not costs:
        return None
    halves = []
    for cost in costs:
        sites, epsilon, batch, steps, _ = cost.kind
        noise = noise_multipliers(PrivacyPolicy(epsilon=epsilon), batch, {cost.records: steps})
        snr = signal_to_noise([cost.records] * sites, batch, {cost.records: steps}, noise)
        kept = min(max(cost.kept, _LEAST), _MOST)
        halves.append(math.log(snr) - math.log(kept / (1 - kept)) / LORA.steepness)
    return UtilityCurve(math.exp(math.fsum(halves) / len(halves)), LORA.steepness)
