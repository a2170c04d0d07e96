"""Load tests of a real coordinator: memory, file descriptors, CPU and latency. See benchmarks/README.md."""

import argparse
import asyncio
import sys
import tempfile
from collections.abc import Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.common.machine import setting
from benchmarks.common.processes import set_up
from benchmarks.common.report import BenchReport, tell


def command(
    parser: argparse.ArgumentParser, measure: Callable[[Path, argparse.Namespace], Coroutine[Any, Any, BenchReport]]
) -> None:
    """Run a load test in an empty folder and print its report. The exit status is 1 if a bound is exceeded."""
    parser.add_argument("--format", choices=("text", "json"), default="text", help="output format (default: text)")
    given = parser.parse_args()
    set_up()
    before = setting()
    with tempfile.TemporaryDirectory(prefix="raflora-load-", dir=vars(given).get("folder")) as folder:
        report = asyncio.run(measure(Path(folder), given))
    tell(replace(report, setting={**before, **report.setting}), given.format)
    sys.exit(any(figure.verdict == "below" for figure in report.figures))
