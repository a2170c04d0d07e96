"""Measure how the cost of a round scales with clients, ranks and modules: `python -m benchmarks.load.growth`.

The coordinator is a real process. Each client has its own TCP connection and its own random update. After a warm-up
round, several rounds are measured: all clients download their slice, upload and submit their update, and poll for the
next task. Three sweeps each vary one quantity from a common base size. Sizes that would start after the time limit are
skipped and listed. The report also shows the clients' CPU time, because they share the machine.
"""

import argparse
import asyncio
import json
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path

from rich.console import Console

from benchmarks.common.machine import setting
from benchmarks.common.processes import set_up
from benchmarks.common.report import DOCS, csv_text, in_words, machine_of, markdown_table, print_table, write_part
from benchmarks.load.growth_rounds import FederationSize, SizeCost, measure

_SAYS = Console(stderr=True)
_COLUMNS: Mapping[str, Callable[[SizeCost], str]] = {
    "clients": lambda cost: f"{cost.size.clients:,}",
    "global rank": lambda cost: str(cost.size.global_rank),
    "modules": lambda cost: str(cost.size.modules),
    "MB each way": lambda cost: f"{cost.size.bytes_each_way / 1e6:,.1f}",
    "round s": lambda cost: f"{cost.seconds:,.2f}",
    "of it merging s": lambda cost: f"{cost.merge_seconds:,.2f}",
    "coordinator CPU s": lambda cost: f"{cost.coordinator_cpu_seconds:,.2f}",
    "CPU ms a client": lambda cost: f"{1e3 * cost.coordinator_cpu_seconds / cost.size.clients:.1f}",
    "peak MiB": lambda cost: f"{cost.peak_mib:,.0f}",
    "without mapped files": lambda cost: f"{cost.own_mib:,.0f}",
    "clients' own CPU s": lambda cost: f"{cost.clients_cpu_seconds:,.2f}",
}
# The columns that benchmarks/README.md shows, with their headings there. The CSV file has all columns.
PAGE_COLUMNS = {
    "clients": "Clients",
    "global rank": "Global rank",
    "modules": "Layers",
    "round s": "Round (s)",
    "peak MiB": "Peak memory (MiB)",
}

Sweeps = Mapping[str, Sequence[FederationSize]]  # keyed by the field of FederationSize that varies


def sweeps(clients: Sequence[int], ranks: Sequence[int], modules: Sequence[int]) -> Sweeps:
    """Build one ascending sweep per quantity. The other quantities keep their defaults."""
    # The client sweep is the slowest and runs last, so the time limit skips the largest cohorts first.
    asked = {"global_rank": ranks, "modules": modules, "clients": clients}
    base = FederationSize()
    return {
        name: [replace(base, **{name: value}) for value in sorted(values)] for name, values in asked.items() if values
    }


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the sweeps and print the results."""
    given = _parser().parse_args(arguments)
    set_up()
    where = setting()
    asked = sweeps(given.clients, given.ranks, given.modules)
    costs = _measured(asked, given.seconds, given.rounds)
    if given.format == "json":
        rows = {name: [asdict(costs[size]) for size in sizes if size in costs] for name, sizes in asked.items()}
        print(json.dumps({"setting": where, "sweeps": rows, "left_out": left_out(asked, costs)}, indent=1))
    else:
        for name, sizes in asked.items():
            print_table(tuple(_COLUMNS), [cells_of(costs[size]) for size in sizes if size in costs], title=name)
        _SAYS.print("\n".join([*left_out(asked, costs), in_words(where)]), markup=False, highlight=False)
    if given.docs:
        footer = f"Hardware: {machine_of(where)}. Times are medians of {given.rounds} rounds."
        table = csv_text("make load-growth", where, tuple(_COLUMNS), map(cells_of, costs.values()))
        write_part(DOCS, "growth", markdown=f"{markdown_of(asked, costs)}\n\n{footer}", csv_content=table)


def markdown_of(asked: Sweeps, costs: Mapping[FederationSize, SizeCost]) -> str:
    """Render the table of benchmarks/README.md, with one row per size."""
    rows = [[_COLUMNS[name](cost) for name in PAGE_COLUMNS] for cost in costs.values()]
    return "\n\n".join([markdown_table(tuple(PAGE_COLUMNS.values()), rows), *left_out(asked, costs)])


def left_out(asked: Sweeps, costs: Mapping[FederationSize, SizeCost]) -> list[str]:
    """Describe the sizes that were skipped."""
    missing = {
        name: [f"{getattr(size, name):,}" for size in sizes if size not in costs] for name, sizes in asked.items()
    }
    return [
        f"Skipped because of the time limit: {', '.join(sizes)} {name}." for name, sizes in missing.items() if sizes
    ]


def cells_of(cost: SizeCost) -> list[str]:
    """Format one size's results in column order."""
    return [cell(cost) for cell in _COLUMNS.values()]


def _measured(asked: Sweeps, seconds: float, rounds: int) -> dict[FederationSize, SizeCost]:
    """Measure each size once, including the base size that all sweeps share."""
    ends_at = time.monotonic() + seconds
    costs = dict[FederationSize, SizeCost]()
    with _SAYS.status("") as status:
        for name, sizes in asked.items():
            for size in sizes:
                status.update(f"{name} {getattr(size, name):,}")
                if size not in costs and time.monotonic() < ends_at:
                    with tempfile.TemporaryDirectory(prefix="raflora-growth-") as folder:
                        costs[size] = asyncio.run(measure(Path(folder), size, rounds))
    return costs


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.load.growth",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--clients",
        type=int,
        nargs="*",
        default=[10, 100, 1000, 2000],
        help="numbers of clients (default: 10 100 1000 2000)",
    )
    parser.add_argument(
        "--ranks", type=int, nargs="*", default=[8, 16, 32, 64], help="global ranks (default: 8 16 32 64)"
    )
    parser.add_argument(
        "--modules", type=int, nargs="*", default=[1, 4, 16, 32], help="adapted layers (default: 1 4 16 32)"
    )
    parser.add_argument("--rounds", type=int, default=3, help="measured rounds per size (default: 3)")
    parser.add_argument("--seconds", type=float, default=900.0, help="time limit for starting a size (default: 900)")
    parser.add_argument("--format", choices=("text", "json"), default="text", help="output format (default: text)")
    parser.add_argument("--docs", action="store_true", help="also update benchmarks/README.md and its CSV file")
    return parser


if __name__ == "__main__":
    main()
