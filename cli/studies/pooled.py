"""The plots that `raflora compare` writes, and its summaries of benchmarks: a table, and the same rows as CSV."""

import csv
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from raflora.cli.support.formatting import plain
from raflora.cli.support.output import check_replaceable, open_table
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.report.plotting import PNG_SOFTWARE, Plot, write_png
from raflora.simulation.report.pooled import DEFAULT, FLEXLORA, LOCAL, LOSS, POOLED, ROLES, Gap, gap_plot
from raflora.simulation.report.real_sources import benchmark_rows, curves_plot
from raflora.simulation.report.tables import decimals, points
from raflora.simulation.results import Results

SUMMARY_FILE = "pooled.csv"
_SHOWN = (POOLED, DEFAULT, FLEXLORA, LOCAL)


def summarize(gaps: Sequence[Gap], folder: Path, plots: Path, console: Console) -> dict[str, Any]:
    """Print the table, write the CSV file and the plots, and return the summary as data for the JSON output."""
    rows = [_row(gap, role) for gap in gaps for role in ROLES if role in gap.scores]
    _write_csv(folder / SUMMARY_FILE, rows)
    write_plots({plot.name: plot for plot in map(gap_plot, gaps)}, plots, results=folder)
    console.print(Text("\nGap to pooled training: test scores in %, or the test loss", style="bold"), _table(gaps))
    console.print(f"Summary: {folder / SUMMARY_FILE}\nPlots:   {plots}", soft_wrap=True)
    return {"summary": str(folder / SUMMARY_FILE), "pictures": str(plots), "rows": rows}


def summarize_real(
    comparisons: Sequence[tuple[ExperimentConfig, Results]],
    folder: Path,
    plots: Path,
    console: Console,
    name: str = "real",
) -> dict[str, Any]:
    """Do the same for the benchmark on real sources, or for that on private federations."""
    rows = [row for experiment, results in comparisons for row in benchmark_rows(experiment, results)]
    table = open_table()
    for heading in ("data", "arm", "seeds", "score", "loss", "score / pooled", "loss / pooled", "CPU s", "MiB down"):
        table.add_column(heading, justify="left" if heading in ("data", "arm") else "right")
    for row in rows:
        names = (
            Text(plain(cell)) for cell in (row["experiment"].removeprefix(f"{name}-"), row["arm"], str(row["seeds"]))
        )
        digits = {"loss": 3, "score_over_pooled": 2, "loss_over_pooled": 2, "cpu_seconds": 0, "download_mib": 0}
        table.add_row(*names, points(row["score"]), *(decimals(row[key], count) for key, count in digits.items()))
    rows = [{key: _rounded(value) if isinstance(value, float) else value for key, value in row.items()} for row in rows]
    _write_csv(file := folder / f"{name}.csv", rows)
    if name == "real":
        write_plots({"real-sources": curves_plot(comparisons)}, plots, results=folder)
    console.print(Text("\nTest scores in %, and test losses after calibration", style="bold"), table)
    console.print(f"Summary: {file}\nPlots:   {plots}", soft_wrap=True)
    return {"summary": str(file), "pictures": str(plots), "rows": rows}


def write_plots(plots: Mapping[str, Plot], folder: Path, *, results: Path) -> None:
    """Write each plot as NAME.png. Raises ConfigError, and writes none, if that would replace another picture."""
    # Stored results may hold plots that name only the library that drew them.
    mark = "Matplotlib" if folder.parent == results else PNG_SOFTWARE
    for name in plots:
        check_replaceable(folder / f"{name}.png", mark)
    for name, plot in plots.items():
        write_png(plot, folder / f"{name}.png")


def _write_csv(path: Path, rows: Sequence[dict[str, Any]]) -> None:
    names = list(rows[0]) if rows else []
    check_replaceable(path, ",".join(names[:3]))
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, names, lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)


def _row(gap: Gap, role: str) -> dict[str, Any]:
    score = gap.scores[role]
    is_default = role == DEFAULT
    return {
        "experiment": gap.experiment,
        "setting": gap.setting,
        "metric": gap.metric,
        "arm": role,
        "learning_rate": score.learning_rate,
        "seeds": score.final.n,
        "score": _rounded(score.final.mean),
        "score_sd": _rounded(score.final.sd),
        "over_pooled": _rounded(gap.ratio) if is_default else None,
    }


def _rounded(value: float) -> float | None:
    return round(value, 5) if math.isfinite(value) else None


def _table(gaps: Sequence[Gap]) -> Table:
    table = open_table()
    table.add_column("setting")
    for heading in (*_SHOWN, "default / pooled"):
        table.add_column(heading, justify="right")
    for gap in gaps:
        means = [gap.scores[role].final.mean if role in gap.scores else math.nan for role in _SHOWN]
        cells = [decimals(mean, 3) if gap.metric == LOSS else points(mean) for mean in means]
        name = f"{gap.experiment.removeprefix('pooled-')}, {gap.setting}{' (loss)' if gap.metric == LOSS else ''}"
        table.add_row(Text(plain(name)), *cells, decimals(gap.ratio, 2))
    return table
