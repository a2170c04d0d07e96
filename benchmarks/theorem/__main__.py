"""Check Theorem 4.4 with the real aggregation code: where it holds up to rounding, and where it overstates collapse.

`python -m benchmarks.theorem --format markdown --figure docs/images/theorem.png`

The theorem states that a rank-agnostic average gives 1 - rho(t) <= C gamma^t, where rho is the share of the energy
within the smallest rank. The check has three parts: clients that follow the theorem's assumptions, with full or sampled
participation; clients that add signal by a known rule; and clients that run gradient descent. Each table shows the
predicted and the measured values, with the spread of random quantities. The ranks are the paper's, 8 to 64. The command
takes about 90 seconds on one CPU core.
"""

import argparse
import json
import math
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from rich.console import Console
from threadpoolctl import threadpool_limits

from benchmarks.common.report import markdown_table, print_table
from benchmarks.theorem import picture
from benchmarks.theorem.runs import descents, full_participation, overstated, sampling
from benchmarks.theorem.tables import Cell, Findings, Table, tables_of

CONSOLE = Console(stderr=True)


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, print the tables, draw the figure if one is asked for."""
    parser = _parser()
    given = parser.parse_args(arguments)
    if given.seeds < 1:
        parser.error("at least 1 seed is needed")
    with threadpool_limits(limits=1):
        findings = measure(given.seeds)
    tables = tables_of(findings)
    if given.format == "json":
        print(json.dumps([_plain(table) for table in tables], indent=2))
    elif given.format == "markdown":
        print("\n\n".join(markdown(table) for table in tables))
    else:
        for table in tables:
            print_table(table.columns, _rows(table), title=table.title, caption=table.note)
    if given.figure:
        given.figure.parent.mkdir(parents=True, exist_ok=True)
        picture.draw(findings, given.figure)
        CONSOLE.print(str(given.figure))


def measure(seeds: int) -> Findings:
    """Run all experiments. `seeds` is the number of seeds for the regressions."""
    with CONSOLE.status("all clients take part"):
        cases = full_participation()
    with CONSOLE.status("10 of 100 clients are drawn"):
        drawn = sampling()
    with CONSOLE.status("clients that add signal"):
        regimes = overstated()
    with CONSOLE.status("gradient descent"):
        return Findings(cases, drawn, regimes, descents(seeds))


def markdown(table: Table) -> str:
    """Render a table as Markdown."""
    return f"**{table.title}.** {table.note}.\n\n{markdown_table(table.columns, _rows(table))}"


def _rows(table: Table) -> list[list[str]]:
    return [[_text(cell) for cell in row] for row in table.rows]


def _text(cell: Cell) -> str:
    if isinstance(cell, float):
        return "-" if math.isnan(cell) else f"{cell:.4g}"
    return str(cell)


def _plain(table: Table) -> dict[str, Any]:
    # JSON has neither NaN nor infinity.
    rows = [
        [None if isinstance(cell, float) and not math.isfinite(cell) else cell for cell in row] for row in table.rows
    ]
    return {**asdict(table), "rows": rows}


def _parser() -> argparse.ArgumentParser:
    summary = (__doc__ or "").splitlines()[0]
    parser = argparse.ArgumentParser(prog="python -m benchmarks.theorem", description=summary)
    parser.add_argument("--format", choices=("table", "markdown", "json"), default="table")
    parser.add_argument("--figure", type=Path, help="write a plot, as .png or .svg")
    parser.add_argument("--seeds", type=int, default=5, help="seeds per regression (default: 5)")
    return parser


if __name__ == "__main__":
    main()
