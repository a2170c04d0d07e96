"""Measure automatic recovery: the settings of `raflora init`, at their learning rate and at multiples of it.

    python -m benchmarks.recovery                                     the demo's model and digits, 3 minutes
    python -m benchmarks.recovery --data DIR --model sentence-transformers/all-MiniLM-L6-v2 --rounds 6
    python -m benchmarks.recovery --replay runs/*                     would recovery have fired in these simulations?

DIR holds train.jsonl, test.jsonl and labels.json of a text classification task. Each run is `raflora local` with three
workers of ranks 4, 16 and 32, and nobody intervenes. All workers evaluate on the same test records.
"""

import argparse
import json
import random
import re
import subprocess
import sys
import tempfile
from contextlib import closing
from dataclasses import MISSING, fields, replace
from pathlib import Path
from typing import Any

from raflora.common.telemetry.metric_names import LOSS
from raflora.coordinator.defaults import default_settings
from raflora.coordinator.federation.rounds import Evaluation, RoundRecord
from raflora.coordinator.federation.rules import Recovery
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.federation.transitions.divergence import rollback_after_round
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.replay import replay
from raflora.simulation.data import digits

RANKS = {"a": 4, "b": 16, "c": 32}
TEXTS_PER_SITE = 400
TEST_TEXTS = 600


def main() -> None:
    """Run one federation per multiple and print its result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path)
    parser.add_argument("--model", default=str(digits.BASE_FOLDER))
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument("--times", type=float, nargs="+", default=[1.0, 30.0], help="multiples of the default rate")
    parser.add_argument("--set", action="append", default=[], help="a further coordinator setting, as KEY=VALUE")
    parser.add_argument("--secure-aggregation", action="store_true")
    parser.add_argument("--replay", type=Path, nargs="+", help="results folders of `raflora simulate`")
    given = parser.parse_args()
    if given.replay:
        journals = sorted(file for folder in given.replay for file in folder.glob("runs/**/journal.sqlite"))
        results = {file: first_rollback(file) for file in journals if (file.parent / "finished").exists()}
        found = [f"{file.parent}: {why}" for file, why in results.items() if why]
        print(*found, f"{len(found)} of {sum(why is not None for why in results.values())} federated runs", sep="\n")
        return
    for times in given.times:
        with tempfile.TemporaryDirectory() as folder:
            settings = (f"rounds.num_rounds={given.rounds}", f"training.learning_rate={times * 1e-3}", *given.set)
            result = run(Path(folder), given.model, given.data, settings, is_masked=given.secure_aggregation)
        accuracy = 100 * result["federated_metrics"]["accuracy"]
        print(f"{times:g} times the default rate: accuracy {accuracy:.1f} % after round {result['last_round']}")
        print(*(f"  {change}\n" for change in result.get("changes", ())), sep="", end="", flush=True)


def run(folder: Path, model: str, data: Path | None, settings: tuple[str, ...], *, is_masked: bool) -> dict[str, Any]:
    """Initialize and run a federation in `folder`, and return the output of `raflora local --format json`."""
    labels = _write_digits(folder) if data is None else _write_texts(folder, data)
    options = ["--model", model, "--labels", ",".join(labels), *["--no-secure-aggregation"] * (not is_masked)]
    _raflora("init", folder / "fed", "--name", "localhost", *options)
    file = folder / "fed" / "federation.toml"
    file.write_text(re.sub(r"\[server\.identity\].*?\n\n", "", file.read_text(), flags=re.DOTALL))
    for name, rank in RANKS.items():
        paths = (folder / name, model, folder / f"{name}.jsonl", folder / "test.jsonl")
        state, path, train, test = (json.dumps(str(each)) for each in paths)
        (folder / f"{name}.toml").write_text(
            f'name = "{name}"\nrank = {rank}\nstate_dir = {state}\nthreads = 1\nhome = "off"\n'
            f"[model]\npath = {path}\n[data]\ntrain = {train}\ntest = {test}\n"
        )
    overrides = [word for setting in settings for word in ("--set", setting)]
    workers = [folder / f"{name}.toml" for name in RANKS]
    result: dict[str, Any] = json.loads(
        _raflora("local", file, *workers, "--logs", folder / "logs", "--format", "json", *overrides)
    )
    return result


def first_rollback(journal: Path) -> str | None:
    """Return why a simulated run would first have been rolled back under the [recovery] of `raflora init`, or "".

    A simulation evaluates centrally, so every site is given that test loss. It neither evaluates round 0 nor measures
    how far a round changes the layers, so the rules that need these cannot fire. A baseline gives None.
    """
    name = json.loads((journal.parents[3] / "experiment.json").read_text())["name"]
    settings = json.loads((journal.parent / "settings.json").read_text())
    training = Training(**{f.name: settings["training"][f.name] for f in fields(Training) if f.default is MISSING})
    defaults = default_settings(method="core" if settings["method"]["name"] == "core" else "raflora")
    recovery = Recovery(3, defaults["training"]["learning_rate"], clips_updates=True)
    with closing(SqlJournal(f"sqlite:///{journal}")) as opened:
        state = replay(name, opened).state
    if not state.history:
        return None
    rules = replace(state.known_rules, recovery=recovery, training=training, evaluate_every=0)
    history: list[RoundRecord] = []
    for record in state.history:
        results = sorted(json.loads(record.report_json)["accuracy"], key=lambda each: each["rank"])[-1:]
        losses = [(site, 0, Evaluation(1, {LOSS: each["loss"]})) for each in results for site in state.clients]
        history.append(replace(record, evaluations=tuple(losses), training=training))
        then = replace(state, rules=rules, history=tuple(history), round=record.number, open=None)
        if (event := rollback_after_round(then, 0.0)) is not None:
            return event.change.sentence.partition(",")[0]
    return ""


def _write_digits(folder: Path) -> list[str]:
    for name, part in digits.sites_for(list(RANKS), alpha=1.0, seed=0).items():
        digits.write_jsonl(part, folder / f"{name}.jsonl")
    digits.write_jsonl(digits.digits_task().test, folder / "test.jsonl")
    return list(digits.LABELS)


def _write_texts(folder: Path, data: Path) -> list[str]:
    chance = random.Random(0)  # noqa: S311 - reproducible
    train, test = ((data / f"{split}.jsonl").read_text().splitlines() for split in ("train", "test"))
    drawn = chance.sample(train, TEXTS_PER_SITE * len(RANKS))
    for index, name in enumerate(RANKS):
        (folder / f"{name}.jsonl").write_text("\n".join(drawn[index :: len(RANKS)]) + "\n")
    (folder / "test.jsonl").write_text("\n".join(chance.sample(test, TEST_TEXTS)) + "\n")
    return list(json.loads((data / "labels.json").read_text()))


def _raflora(*words: object) -> str:
    command = [sys.executable, "-m", "raflora", *map(str, words)]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


if __name__ == "__main__":
    main()
