"""The summary of `raflora compare pooled`: a table of all settings, the same rows as CSV, and one plot per setting."""

import csv
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from raflora.cli.support.formatting import plain
from raflora.cli.support.output import open_table
from raflora.simulation.report.plotting import write_png
from raflora.simulation.report.pooled import DEFAULT, EARLIER, FLEXLORA, LOCAL, LOSS, POOLED, ROLES, Gap, gap_plot
from raflora.simulation.report.tables import decimals, points

SUMMARY_FILE = "pooled.csv"
_SHOWN = (POOLED, DEFAULT, EARLIER, FLEXLORA, LOCAL)


def summarize(gaps: Sequence[Gap], folder: Path, plots: Path, console: Console) -> dict[str, Any]:
    """Print the table, write the CSV file and the plots, and return the summary as data for the JSON output."""
    rows = [_row(gap, role) for gap in gaps for role in ROLES if role in gap.scores]
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / SUMMARY_FILE).open("w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]) if rows else [], lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)
    for plot in map(gap_plot, gaps):
        write_png(plot, plots / f"{plot.name}.png")
    console.print(Text("\nGap to pooled training: test scores in %, or the test loss", style="bold"), _table(gaps))
    console.print(f"Summary: {folder / SUMMARY_FILE}\nPlots:   {plots}", soft_wrap=True)
    return {"summary": str(folder / SUMMARY_FILE), "pictures": str(plots), "rows": rows}


def _row(gap: Gap, role: str) -> dict[str, Any]:
    score, is_default = gap.scores[role], role == DEFAULT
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
        "rounds_to_score_of_0.3.0": gap.rounds_to_earlier if is_default else None,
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
