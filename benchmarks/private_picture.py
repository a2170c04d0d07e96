"""Plot the estimated and measured share of the accuracy gain that remains with DP-SGD, by records per site.

`python -m benchmarks.private_picture docs/images/private.png`

The lines are the estimates of `raflora plan --epsilon` for 10 rounds of 10 steps with a batch size of 256. The dots are
the matching federations in docs/results/private.csv and private-settings.csv.
"""

import csv
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from matplotlib.ticker import PercentFormatter

from raflora.cli.planning.dp_forecast import expected_gain, noise_multipliers
from raflora.simulation.report.plotting import INK, PAPER, new_figure, styles_for
from raflora.worker.policy_config import PrivacyPolicy

RESULTS = Path(__file__).resolve().parents[1] / "docs" / "results"
SITES = (2, 5, 20)
EPSILONS = {8.0: "solid", 3.0: "dashed"}
RECORDS = np.geomspace(100, 30_000, 60).astype(int).tolist()
BATCH = 256
STEPS = 100
RANK = 32
UNTRAINED = 62.2  # accuracy on BANKING77, from the header comment of private.csv
TRAINING_TEXTS = 5850  # likewise, the size of BANKING77


@dataclass(frozen=True)
class BudgetCost:
    """The measured result of one federation with a privacy budget."""

    kind: tuple[int, float, int, int, int]  # sites, epsilon, batch size, total steps, rank
    records: int  # per site
    kept: float  # fraction of the accuracy gain that the same training achieves without differential privacy


def main(path: str) -> None:
    """Save the plot and print its path."""
    figure, (axis,) = new_figure(8.0, 4.2)
    for sites, style in zip(SITES, styles_for([str(sites) for sites in SITES], []).values(), strict=True):
        for epsilon, dashes in EPSILONS.items():
            noise = noise_multipliers(PrivacyPolicy(epsilon=epsilon), BATCH, dict.fromkeys(RECORDS, STEPS))
            expected = [expected_gain([n] * sites, BATCH, {n: STEPS}, noise) for n in RECORDS]
            axis.plot(
                RECORDS, expected, color=style.colour, linestyle=dashes, label=f"{sites} sites, epsilon {epsilon:g}"
            )
            found = [m for m in measured() if m.kind == (sites, epsilon, BATCH, STEPS, RANK)]
            axis.scatter(
                [m.records for m in found],
                [m.kept for m in found],
                color=style.colour if epsilon == max(EPSILONS) else PAPER,
                edgecolors=style.colour,
                zorder=3,
            )
    axis.set_xscale("log")
    axis.set_xlim(RECORDS[0], RECORDS[-1])
    axis.set_ylim(0.0, 1.0)
    axis.xaxis.set_major_formatter("{x:,.0f}")
    axis.yaxis.set_major_formatter(PercentFormatter(1.0))
    axis.set_xlabel("Records per site")
    axis.set_title("Share of the accuracy gain that remains with differential privacy", fontsize=11, loc="left")
    axis.legend(frameon=False, labelcolor=INK, fontsize=8.5, loc="lower right")
    figure.savefig(path, dpi=160, facecolor=PAPER)
    print(path)


def measured() -> Iterator[BudgetCost]:
    """Yield all measured federations that trained LoRA factors."""
    yield from costs_in(RESULTS / "private.csv", "raflora")
    for row in rows_in(RESULTS / "private-settings.csv"):
        sites, batch, steps, rank = (int(row[key]) for key in ("sites", "batch_size", "local_steps", "lora_rank"))
        untrained, without_budget, accuracy = (float(row[key]) for key in ("untrained", "no_privacy", "accuracy"))
        kind = (sites, float(row["epsilon"]), batch, 10 * steps, rank)
        yield BudgetCost(kind, int(row["records"]), (accuracy - untrained) / (without_budget - untrained))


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


if __name__ == "__main__":
    main(*sys.argv[1:])
