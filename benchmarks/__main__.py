"""Run the benchmarks of `make bench`: `python -m benchmarks [--only PART[:CASE]]`.

    aggregation   one module and whole rounds, compared with a dense SVD, stacked QR and the hardware's lower bound
    transfer      uploads and downloads, compared with raw TCP
    rounds        rounds of two workers compared with Flower, rounds of 100 workers, and 1,000 idle workers
    rivals        raFLoRA's aggregation compared with that of NVIDIA FLARE, chorus-fl and Flower

The compared implementations run alternately. Each figure is the median of at least five repetitions, with the lowest
and highest value. Aggregation memory, concurrent uploads, idle workers and transferred bytes are measured once.

The command never fails because of a result. It lists the figures that miss their target, could not be measured or are
worse than the recorded baseline. `benchmarks/__init__.py` lists the other benchmarks.
"""

import argparse
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from pathlib import Path

from rich.console import Console
from threadpoolctl import threadpool_limits

from benchmarks import recorded
from benchmarks.common.machine import setting
from benchmarks.common.processes import set_up
from benchmarks.common.report import DOCS, BenchReport, Figure, Say, csv_of, json_of, tell, write_part
from benchmarks.common.turns import MIN_REPETITIONS
from benchmarks.page_tables import markdown_of

PARTS = ("aggregation", "transfer", "rounds", "rivals")
type Cases = Mapping[str, Callable[[Say, int], list[Figure]]]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmarks, print the report and write the files. The exit status is 0 whatever the results are."""
    parser = _parser()
    given = parser.parse_args(arguments)
    if given.docs and given.only and given.only[1]:
        parser.error("--docs needs all cases of a part; remove the case from --only")
    set_up()
    report = measure(given.only, given.repetitions)
    tell(report, given.format)
    given.out.parent.mkdir(parents=True, exist_ok=True)
    given.out.write_text(json_of(report) + "\n", encoding="utf-8")
    if given.docs:
        write_docs(report, DOCS)
    if given.record:
        recorded.write(report.figures, report.setting)
    return 0


def measure(only: tuple[str, str | None] | None, repetitions: int) -> BenchReport:
    """Run all parts in order, or only the selected part or case."""
    before = setting()
    figures = list[Figure]()
    # Both sides get one BLAS thread, because multi-threaded timings are unreliable on a busy machine.
    with Console(stderr=True).status("") as status, threadpool_limits(limits=1):
        for part in PARTS if only is None else (only[0],):
            for name, measure_case in cases_of(part).items():
                if only is None or only[1] in {None, name}:
                    figures += measure_case(status.update, repetitions)
    return BenchReport(before, figures, recorded.worse(figures, recorded.read()))


def part_and_case(text: str) -> tuple[str, str | None]:
    """Parse the value of --only."""
    part, _, case = text.partition(":")
    if part not in PARTS:
        raise argparse.ArgumentTypeError(f"{part!r} is no part; there are {', '.join(PARTS)}")
    if case and case not in cases_of(part):
        raise argparse.ArgumentTypeError(f"{part} has no case {case!r}; there are {', '.join(cases_of(part))}")
    return part, case or None


def cases_of(part: str) -> Cases:
    """Return a part's cases by name. Each case takes a progress callback and the number of repetitions."""
    cases: Cases = import_module(f"benchmarks.{part}.cases").CASES
    return cases


def write_docs(report: BenchReport, docs: Path) -> None:
    """Update benchmarks/README.md and the CSV file of every measured part."""
    for part in report.parts:
        write_part(docs, part, markdown=markdown_of(report, part), csv_content=csv_of(report, part))


def _repetitions(text: str) -> int:
    if not text.isdigit() or int(text) < MIN_REPETITIONS:
        raise argparse.ArgumentTypeError(f"{text!r}: a median needs a number of at least {MIN_REPETITIONS}")
    return int(text)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", type=part_and_case, metavar="PART[:CASE]", help="run one part, or one case of it")
    parser.add_argument(
        "--repetitions", type=_repetitions, default=MIN_REPETITIONS, help="measured runs per case (default: 5)"
    )
    parser.add_argument("--format", choices=("text", "json"), default="text", help="output format (default: text)")
    parser.add_argument(
        "--out", type=Path, default=Path("runs/bench.json"), help="path of the JSON report (default: runs/bench.json)"
    )
    parser.add_argument("--docs", action="store_true", help="also update benchmarks/README.md and its CSV files")
    parser.add_argument("--record", action="store_true", help="also record the results as the baseline for later runs")
    return parser


if __name__ == "__main__":
    sys.exit(main())
