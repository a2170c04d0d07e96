"""Compare the simulated clients trained per second by raFLoRA, Flower's simulation on Ray, and apple/pfl-research.

    python -m benchmarks.clients                        about ten minutes; creates .venv-rivals on the first run
    python -m benchmarks.clients --rounds 6 --repetitions 1 --only raflora "raflora on Ray"

All systems train the same LoRA factors of the same small vision transformer on the same images: one epoch with a batch
size of ten, AdamW in float32, and one thread per worker. A client has 50 images, as in pfl-research's own benchmark.
The other systems' clients keep the model loaded and use a minimal training loop.

A round lasts from the first client's request until the new global factors exist. The first round is excluded, and so is
the last, after which raFLoRA evaluates. The systems run alternately, with one worker and with two. Two independent
single-worker raFLoRA runs side by side give the machine's limit for two workers.
"""

import argparse
import json
import statistics
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

from benchmarks.clients.material import Setting, write_material
from benchmarks.common.machine import setting as machine
from benchmarks.common.processes import Program, ProgramFailed, set_up
from benchmarks.common.ray_home import ray_home
from benchmarks.common.report import in_words, print_table
from benchmarks.common.turns import Median, take_turns
from benchmarks.rivals.environment import Rivals, prepare

_HERE = Path(__file__).parent
_SECONDS = 900.0  # the timeout of one run
OURS = "raflora"
_APART = "two runs of raflora beside each other"
# All traffic stays on loopback, and Ray's workers get the same CPU priority as the other systems.
_ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    "RAY_worker_niceness": "0",
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "PYTHONDONTWRITEBYTECODE": "",  # otherwise every process would recompile the other systems
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and print the results. The exit status is 0 whatever the results are."""
    given = _parser().parse_args(arguments)
    set_up()
    say = partial(print, file=sys.stderr)
    chosen = given.only or list(CONTENDERS)
    rivals = prepare(say) if {"Flower", "pfl-research"} & set(chosen) else Rivals(Path(), {})
    with tempfile.TemporaryDirectory(prefix="raflora-clients-") as name:
        folder = Path(name)
        write_material(Setting(given.clients, given.per_round, given.rounds), folder)
        turns = {
            f"{contender}, {workers}": partial(_turn, CONTENDERS[contender](rivals, folder, workers), folder)
            for contender in chosen
            for workers in (1, 2)
        }
        if OURS in chosen:
            turns[_APART] = partial(_turns_apart, _ours(rivals, folder, 1), folder)
        taken = take_turns(turns, given.repetitions, lambda name: say(f"{name}: done"), warm_ups=0)
    print(in_words(machine()))
    _tell(chosen, {name: [given.per_round / seconds for seconds in each] for name, each in taken.items()})
    return 0


def _ours(_: Rivals, folder: Path, workers: int, *more: str) -> tuple[str, ...]:
    return (sys.executable, "-m", "benchmarks.clients.ours", str(folder), str(workers), *more)


def _flower(rivals: Rivals, folder: Path, workers: int) -> tuple[str, ...]:
    return (str(rivals.python), str(_HERE / "on_flower.py"), str(folder), str(workers))


def _pfl(rivals: Rivals, folder: Path, workers: int) -> tuple[str, ...]:
    launch = ("-m", "torch.distributed.run", "--master-addr", "127.0.0.1", "--nproc-per-node", str(workers))
    return (str(rivals.python), *(launch if workers > 1 else ()), str(_HERE / "on_pfl.py"), str(folder))


CONTENDERS: Mapping[str, Callable[[Rivals, Path, int], tuple[str, ...]]] = {
    OURS: _ours,
    "raflora on Ray": lambda rivals, folder, workers: _ours(rivals, folder, workers, "--ray"),
    "Flower": _flower,
    "pfl-research": _pfl,
}


def _turn(command: tuple[str, ...], folder: Path) -> float:
    """Return the median round time. If the system fails, report the failure and return NaN."""
    with Program(command, folder / "turn.log", environment=_ENVIRONMENT | ray_home(folder)) as program:
        return _heard(program)


def _turns_apart(command: tuple[str, ...], folder: Path) -> float:
    """Return the time that two concurrent, independent runs need to train one round's clients between them."""
    with (
        Program(command, folder / "first.log", environment=_ENVIRONMENT) as first,
        Program(command, folder / "second.log", environment=_ENVIRONMENT) as second,
    ):
        return 1 / (1 / _heard(first) + 1 / _heard(second))


def _heard(program: Program) -> float:
    try:
        seconds = program.hear(_SECONDS)["round_seconds"]
    except (ProgramFailed, json.JSONDecodeError) as error:
        print(f"not measured: {error}", file=sys.stderr)
        return float("nan")
    return statistics.median(seconds[1:-1])


def _tell(contenders: Sequence[str], speeds: Mapping[str, Sequence[float]]) -> None:
    """Print the clients per second, the speedup from the second worker, and raFLoRA's ratio to the other systems."""
    rows = []
    for name in contenders:
        one = speeds[f"{name}, 1"]
        two = speeds[f"{name}, 2"]
        ahead = f"{Median.of_ratios(speeds[f'{OURS}, 2'], two):.2f}" if OURS in contenders else ""
        rows.append(
            (name, f"{Median.of(one):.1f}", f"{Median.of(two):.1f}", f"{Median.of_ratios(two, one):.2f}", ahead)
        )
    print_table(("clients per second", "one worker", "two workers", "speedup", "raflora / system, two workers"), rows)
    if OURS in contenders:
        apart = speeds[_APART]
        one = speeds[f"{OURS}, 1"]
        two = speeds[f"{OURS}, 2"]
        print(
            f"\n{_APART}, a worker each: {Median.of(apart):.1f} together, {Median.of_ratios(apart, one):.2f} times one "
            f"alone; with two workers one run does {Median.of_ratios(two, apart):.2f} of that"
        )


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.clients", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--clients", type=int, default=20, help="clients that share 1,000 images (default: 20)")
    parser.add_argument("--per-round", type=int, default=20, help="clients per round (default: 20)")
    parser.add_argument("--rounds", type=int, default=12, help="rounds per run, at least three (default: 12)")
    parser.add_argument("--repetitions", type=int, default=3, help="runs per system (default: 3)")
    parser.add_argument("--only", nargs="+", choices=tuple(CONTENDERS), help="run only these systems")
    return parser


if __name__ == "__main__":
    sys.exit(main())
