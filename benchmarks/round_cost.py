"""The cost of whole rounds at the shapes of Llama 3.1 8B: `python -m benchmarks.round_cost`.

A real coordinator with the settings of `raflora init` serves real agents, whose trainers return random changes.
The measured rounds follow the first three, so they have momentum, patches and carried errors.
Seconds are per round, and scaled from --blocks to the model's 32 blocks. Memory is not scaled.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import astuple
from pathlib import Path
from statistics import mean
from typing import Any

from benchmarks.common.large_llama import BLOCKS, GLOBAL_RANK, HIDDEN_SIZE, config_of, spec_of
from benchmarks.common.library_calls import LibraryCalls
from benchmarks.common.processes import Coordinator, Program
from benchmarks.common.report import print_table
from benchmarks.common.usage import MIB, forget_peak, main_thread_cpu_seconds, tree_cpu_seconds, usage_of
from raflora.cli.planning.round_time import coding_seconds, merge_seconds
from raflora.common.system.memory import keep_memory_flat

_WARM_UP_ROUNDS = 3
_PATIENCE_SECONDS = 3600
_LOOK_SECONDS = 0.02
_LOOKS_PER_SAMPLE = 25
_LOGGED = {
    "seconds": "aggregation, s",
    "cpu_seconds": "aggregation, CPU s",
    "jobs_cpu_seconds": "its jobs per module, CPU s",
    "thread_cpu_seconds": "its own thread, CPU s",
}
# Each release aggregates with its own defaults.
_DEFAULTS = """
import json, sys
from raflora.coordinator.defaults import default_settings
print(json.dumps(default_settings(task="causal-lm", masked=sys.argv[1] == "secure", per_rank=int(sys.argv[2]))))
"""


def main(arguments: Sequence[str] | None = None) -> None:
    """Print a table for each mode."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--blocks", type=int, default=BLOCKS)
    parser.add_argument("--hidden-size", type=int, default=HIDDEN_SIZE, help="scales the widths of all layers")
    parser.add_argument("--ranks", type=int, nargs="+", default=[4, 64] * 3, help="one for each site")
    parser.add_argument("--rounds", type=int, default=3, help="that are measured")
    parser.add_argument("--modes", nargs="+", choices=["plain", "secure"], default=["plain", "secure"])
    parser.add_argument("--method", help="of a plain federation, in place of the default")
    parser.add_argument("--beside", metavar="PYTHON", help="the interpreter of another release, to compare with")
    given = parser.parse_args(arguments)
    keep_memory_flat()
    for mode in given.modes:
        ours = _measure(sys.executable, mode, given)
        other = _measure(given.beside, mode, given) if given.beside else {}
        ours |= _planned(mode, given)
        rows = []
        for name, value in ours.items():
            beside = (f"{other[name]:.1f}", f"{value / other[name]:.2f}") if name in other else ("", "")
            rows.append([name, f"{value:.1f}", *beside])
        print_table((f"{mode}, from {given.blocks} of {BLOCKS} blocks", "this release", "the other", "ratio"), rows)


def _planned(mode: str, given: argparse.Namespace) -> dict[str, float]:
    """Return the estimates of `raflora plan` for one core, which compare with CPU seconds."""
    config = config_of(is_masked=mode == "secure", hidden_size=given.hidden_size)
    if given.method and mode == "plain":
        config = config.model_copy(
            update={"aggregation": config.aggregation.model_copy(update={"method": given.method})}
        )
    spec = spec_of(given.blocks, given.hidden_size)
    planned = {"plan: aggregation, CPU s": merge_seconds(config, spec, given.ranks, 1)}
    for rank in given.ranks:
        seconds = coding_seconds(spec, rank=rank, global_rank=config.adapter.global_rank, cores=1)
        planned[f"plan: rank-{rank} agent, CPU s"] = seconds
    return _scaled(planned, given.blocks)


def _scaled(seconds: dict[str, float], blocks: int) -> dict[str, float]:
    return {name: value * BLOCKS / blocks for name, value in seconds.items()}


def _measure(python: str, mode: str, given: argparse.Namespace) -> dict[str, float]:
    print(f"running a {mode} federation with {python}", file=sys.stderr)
    last = _WARM_UP_ROUNDS + given.rounds
    spec = spec_of(given.blocks, given.hidden_size)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "shapes.json").write_text(json.dumps([astuple(each) for each in spec.modules]))
        settings = _settings(python, mode, given) | {"export_dir": str(folder / "adapter")}
        controls = LibraryCalls(spec, GLOBAL_RANK)
        coordinator = stack.enter_context(Coordinator(folder, settings, python=python))
        sites = {
            rank: stack.enter_context(_site(python, coordinator, f"site-{number}", rank))
            for number, rank in enumerate(given.ranks)
        }

        def cpu_seconds() -> dict[str, float]:
            agents = {f"rank-{rank} agent, CPU s": usage_of(site.pid).cpu_seconds for rank, site in sites.items()}
            return {
                "coordinator, CPU s": tree_cpu_seconds(coordinator.pid),
                "its event loop, CPU s": main_thread_cpu_seconds(coordinator.pid),
                **agents,
            }

        _aggregations(coordinator, _WARM_UP_ROUNDS)
        forget_peak(coordinator.pid)
        before = cpu_seconds()
        logged = _aggregations(coordinator, last, controls.sample)[_WARM_UP_ROUNDS:]
        seconds = {name: (value - before[name]) / given.rounds for name, value in cpu_seconds().items()}
        peak_bytes = usage_of(coordinator.pid).peak_bytes
    for key, name in _LOGGED.items():
        if key in logged[0]:
            seconds[name] = mean(line[key] for line in logged)
    for phase in logged[0].get("phases", ()):
        seconds[f"its {phase}, s"] = mean(line["phases"][phase] for line in logged)
    seconds |= {f"control: one {name} of the adapter, CPU s": value for name, value in controls.seconds().items()}
    return {**_scaled(seconds, given.blocks), "coordinator's peak memory, MiB": peak_bytes / MIB}


def _settings(python: str, mode: str, given: argparse.Namespace) -> dict[str, Any]:
    settings = config_of(is_masked=mode == "secure").model_dump(mode="json", exclude_defaults=True)
    command = python, "-P", "-c", _DEFAULTS, mode, str(spec_of(BLOCKS, given.hidden_size).per_rank)
    settings["aggregation"] = json.loads(subprocess.check_output(command))["aggregation"]
    if given.method and mode == "plain":
        settings["aggregation"]["method"] = given.method
    num_rounds = _WARM_UP_ROUNDS + given.rounds + 1
    return settings | {"rounds": {"min_clients": len(given.ranks), "num_rounds": num_rounds, "evaluate_every": 0}}


def _site(python: str, coordinator: Coordinator, name: str, rank: int) -> Program:
    folder = coordinator.folder / name
    folder.mkdir()
    settings = {
        "name": name,
        "rank": rank,
        "state_dir": str(folder),
        "coordinator": {"address": coordinator.address, "rpc_timeout_seconds": 300},
        "model": {"path": str(coordinator.folder)},
        "data": {"train": "unused"},
    }
    command = python, "-P", str(Path(__file__).parent / "common" / "prepared_site.py"), json.dumps(settings)
    return Program(command, folder / "log", environment={"OMP_NUM_THREADS": "1"}, answers=False)


def _aggregations(
    coordinator: Coordinator, count: int, sample: Callable[[], None] = lambda: None
) -> list[dict[str, Any]]:
    """Wait until so many rounds are aggregated, and return their log lines."""
    ends_at = time.monotonic() + _PATIENCE_SECONDS
    looks = 0
    while True:
        if looks % _LOOKS_PER_SAMPLE == 0:
            sample()
        looks += 1
        coordinator.check_running()
        log = (coordinator.folder / "coordinator.log").read_text().rpartition("\n")[0]
        lines = [line for line in log.splitlines() if '"event": "aggregated"' in line]
        if len(lines) >= count:
            return [json.loads(line) for line in lines]
        if "failed" in log or time.monotonic() > ends_at:
            raise SystemExit(f"round {len(lines) + 1} did not finish:\n{log}")
        time.sleep(_LOOK_SECONDS)


if __name__ == "__main__":
    main()
