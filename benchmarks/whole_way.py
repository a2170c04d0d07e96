"""The CPU time and peak memory of every command from `init` to `chat`: `python -m benchmarks.whole_way`.

Three help desks (help_desks.py) train the last ten blocks of SmolLM2-135M-Instruct at rank 16, in a real federation
in which the first makes about 60 steps. That desk's worker is timed. Each step is a process on one thread, and its time
includes its start. --scales 1 has 45 chats per desk and 90 prompts. --scales 10 has ten times as many prompts, and
ten times as many chats at the first desk.

A rival is a short program (plain_libraries.py) with the same model on the same input. The step "Presidio" runs only
if --steps names it, and needs `pip install presidio-analyzer==2.2.367 presidio-anonymizer==2.2.362`.
Results are appended to a file as they arrive, and a later run omits those that it finds there.
"""

import argparse
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import Any

from benchmarks import help_desks
from benchmarks.common.report import print_table
from benchmarks.common.resumable_arms import run_missing_arms
from benchmarks.real_federation import RAFLORA, Cost, Site, run, run_federation, write_records
from benchmarks.testbed import CHAT_MODEL

_SEED = 7
_RANK = 16
_PASSES = {1: 4, 10: 1.2}  # by scale; a pass over few records trains each of them three times
_ANSWER_TOKENS = "64"
_PRESIDIO = "Presidio"
_PLAIN = (sys.executable, str(Path(__file__).with_name("plain_libraries.py")))
_IN_PYTHON = "import raflora; list(raflora.load({!r}, max_new_tokens={}).predict_file('prompts.jsonl'))"


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the steps, and print all results of the file."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scales", type=int, nargs="+", choices=_PASSES, default=list(_PASSES))
    parser.add_argument(
        "--steps", nargs="*", help="as the results name them, such as predict or --steps=--help; default: all"
    )
    parser.add_argument("--results", type=Path, default=Path("runs/whole-way.jsonl"))
    given = parser.parse_args(arguments)
    for scale in given.scales:
        steps = _steps(given.results.resolve().with_suffix("") / f"scale-{scale}", scale)
        wanted = given.steps or [name for name in steps if name != _PRESIDIO]
        if unknown := set(wanted) - steps.keys():
            parser.error(f"no step is called {', '.join(sorted(unknown))}; there are: {', '.join(steps)}")
        rows = run_missing_arms(given.results, {"scale": scale}, wanted, partial(_call, steps))
    cells = itemgetter("arm", "scale", "cpu_seconds", "peak_gb")
    print_table(("step", "scale", "CPU seconds", "peak GB"), [list(map(str, cells(row))) for row in rows])


def _call(steps: Mapping[str, Callable[[], Cost]], name: str) -> dict[str, Any]:
    cost = steps[name]()
    return {"cpu_seconds": cost.seconds, "peak_gb": cost.peak_gb}


def _steps(folder: Path, scale: int) -> dict[str, Callable[[], Cost]]:
    drawn = [help_desks.help_desks(_SEED + part) for part in range(scale)]
    sites = [Site(name, chats, _RANK) for name, chats in drawn[0][0].items()]
    sites[0] = replace(sites[0], records=[chat for chats, _ in drawn for chat in chats[sites[0].name]])
    prompts = [f"{each.text}{' Thanks.' * part}" for part, (_, questions) in enumerate(drawn) for each in questions]
    folder.mkdir(parents=True, exist_ok=True)
    write_records(folder / "chats.jsonl", sites[0].records)
    write_records(folder / "prompts.jsonl", ({"prompt": prompt} for prompt in prompts))
    write_records(folder / "two-prompts.jsonl", ({"prompt": prompt} for prompt in prompts[:2]))
    state = f"../scale-1/federation/{sites[0].name}"  # one model answers, since the time depends on its answers
    predicting = ["prompts.jsonl", "--out", "answers.csv", "--overwrite", "--max-new-tokens", _ANSWER_TOKENS]
    step = partial(_step, folder)
    return {
        "--help": step(*RAFLORA, "--help"),
        "init --help": step(*RAFLORA, "init", "--help"),
        "init": partial(_init, folder),
        "deidentify": partial(_deidentify, folder),
        "rival of deidentify": step(*_PLAIN, "classify", "chats.jsonl"),
        _PRESIDIO: step(*_PLAIN, "anonymize", "chats.jsonl"),
        "federation": partial(_federation, folder / "federation", sites, _PASSES[scale]),
        "predict": step(*RAFLORA, "predict", state, *predicting),
        "predict in Python": step(sys.executable, "-c", _IN_PYTHON.format(state, _ANSWER_TOKENS)),
        "rival of predict": step(*_PLAIN, "generate", "prompts.jsonl", f"{state}/home", _ANSWER_TOKENS),
        "audit": step(*RAFLORA, "audit", f"federation/{sites[0].name}"),
        "chat": step(*RAFLORA, "chat", state, "--max-new-tokens", _ANSWER_TOKENS, typed="\n".join(prompts[:2])),
        "rival of chat": step(*_PLAIN, "generate", "two-prompts.jsonl", f"{state}/home", _ANSWER_TOKENS),
    }


def _step(folder: Path, *command: str, typed: str = "") -> Callable[[], Cost]:
    return partial(run, folder, "step", command, typed)


def _init(folder: Path) -> Cost:
    shutil.rmtree(folder / "fed", ignore_errors=True)
    return run(folder, "step", [*RAFLORA, "init", "fed", "--name", "localhost", "--model", CHAT_MODEL])


def _deidentify(folder: Path) -> Cost:
    """An earlier run's predictions would be reused."""
    shutil.rmtree(folder / "replaced", ignore_errors=True)
    (folder / "replaced").mkdir()
    return run(folder, "step", [*RAFLORA, "deidentify", "chats.jsonl", "--out", "replaced/chats.jsonl"])


def _federation(folder: Path, sites: Sequence[Site], passes: float) -> Cost:
    """Return the cost of the first worker, from joining to its own model."""
    shutil.rmtree(folder, ignore_errors=True)
    options = ["--model", CHAT_MODEL, "--target-modules", help_desks.LAST_BLOCKS, "--passes", f"{passes:g}"]
    return run_federation(folder, sites, options)[sites[0].name]


if __name__ == "__main__":
    main()
