"""What a chat model forgets, with and without replay: `python -m benchmarks.forgetting DATA`.

Three sites of ranks 4, 8 and 16 train SmolLM2-135M-Instruct at the global rank 16, with a linear decay.
The first then makes a local pass at the whole rate.

  quickstart    the README's chats, in six passes at three times the default learning rate
  medquad       800 questions of three websites, in three passes

An arm is `base`, or `default` with any words of data_sizes.py, such as `training.replay=false` or `secure`.
Results are appended to a file as they arrive, and a later run omits those that it finds there.
"""

import argparse
import json
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.common.report import print_table
from benchmarks.common.resumable_arms import run_missing_arms
from benchmarks.data_sizes import federate, manifest_of
from benchmarks.site_model_tables import CHAT_MODEL
from benchmarks.testbed_sites import Testbed, as_chat, load_chats
from benchmarks.unseen_questions import UNSEEN
from raflora.common.telemetry.logs import set_up_logs
from raflora.simulation.clients.distribution import AdapterDistributor
from raflora.simulation.data.partition import Indices
from raflora.simulation.engine.local_pass import SimulatedSite
from raflora.simulation.engine.personalization import rounds_of
from raflora.worker.agent.personalization.local_pass.plan import (
    USUAL_FRACTION,
    SiteAdapter,
    interpolated,
    plan_for,
    untrained,
)
from raflora.worker.trainer.general_chat import general_chat
from raflora.worker.trainer.measuring.retention import RetentionCheck
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer.tasks.task import tokenizer_in

_RANKS = (4, 8, 16)
_SETTINGS = {
    "quickstart": ("rounds.passes=2", "rounds.max_passes=2", "training.learning_rate=3e-3"),
    "medquad": ("rounds.passes=3", "rounds.max_passes=3"),
}
_CHATS = Path(__file__).resolve().parent.parent / "examples/tutorial"
_TRAINING_CHATS = 15  # of each bank's 17
_WEBSITES = {"GHR": 200, "GARD": 300, "NINDS": 300}
_TEST_RECORDS = 80
_MATH_PROBLEMS = 16
_READ = ("What is the capital of France?", "Hi! How are you today?", "How do I bake bread?", "How do I set a new PIN?")

_Chats = list[dict[str, Any]]


@dataclass(frozen=True)
class _Study:
    bed: Testbed
    settings: Sequence[str]
    math: Indices  # of GSM8K's test problems
    built_in: RetentionCheck
    unseen: RetentionCheck


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the arms, and print all results of the file."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="the folder that holds the data sets")
    parser.add_argument("--source", choices=_SETTINGS, default="quickstart")
    parser.add_argument("--arms", nargs="*", default=["base", "default training.replay=false", "default"])
    parser.add_argument("--results", type=Path, default=Path("runs/forgetting.jsonl"))
    given = parser.parse_args(arguments)
    silence_libraries()
    set_up_logs("text", "error")
    setting = {"model": CHAT_MODEL, "source": given.source}
    rows = run_missing_arms(given.results, setting, given.arms, lambda arm: _run(_load(given.data, given.source), arm))
    table = [[row["source"], row["arm"], name, *cells(own)] for row in rows for name, own in row["models"].items()]
    print_table(("source", "arm", "model", "built-in", "unseen", "GSM8K loss", "own loss", "others' loss"), table)


def cells(figures: dict[str, Any]) -> list[str]:
    """Return a model's row of the table."""
    kept = (f"{sum(figures[name]['kept'])} of {sum(figures[name]['base'])}" for name in ("built_in", "unseen"))
    return [*kept, *(f"{figures[name]:.3f}" for name in ("gsm8k", "own", "others"))]


def _run(study: _Study, arm: str) -> dict[str, Any]:
    bed = study.bed
    if arm == "base":
        return {"models": {"base": _figures(study, untrained(bed.work.spec, rank=1, global_rank=1))}}
    words = [*study.settings, "rounds.adapt_to_size=false", 'training.decay="linear"', *arm.split()[1:]]
    manifest = manifest_of(bed, "recipe-5", words, max(_RANKS))
    started = time.process_time()
    for client in bed.sites if manifest.training.replay else ():
        bed.work.conversations_of(client)
    written = time.process_time()
    finished = federate(bed, "recipe-5", words, max(_RANKS))
    site = bed.sites[0]
    got = AdapterDistributor(manifest, finished.checkpoint.adapter).for_rank(site.rank)
    received = SiteAdapter(got.adapter, got.remainder)
    update = SimulatedSite(bed.work, site).train(received, plan_for(rounds_of(finished, site), site.num_examples).own)
    seconds = {"writing_seconds": round(written - started), "training_seconds": round(time.process_time() - written)}
    models = {"global": received, "site": interpolated(received, update, USUAL_FRACTION)}
    return {**seconds, "models": {name: _figures(study, model) for name, model in models.items()}}


def _figures(study: _Study, model: SiteAdapter) -> dict[str, Any]:
    first, *others = study.bed.sites
    site = SimulatedSite(study.bed.work, first)
    splits = {
        "own": first.test,
        "others": np.concatenate([each.test[: _TEST_RECORDS // 4] for each in others]),
        "gsm8k": study.math,
    }
    scores = {name: site.scores(model, examples) for name, examples in splits.items()}
    return {  # scoring has loaded the adapter
        **{name: round(fmean(each.losses), 4) for name, each in scores.items()},
        "right": {name: round(fmean(scores[name].outcomes), 4) for name in ("own", "others")},
        "built_in": asdict(study.built_in.measure()),
        "unseen": asdict(study.unseen.measure()),
        "answers": dict(zip(_READ, study.built_in.answers(_READ), strict=True)),
    }


def _load(data: Path, source: str) -> _Study:
    sites = _banks() if source == "quickstart" else _websites(data)
    math = list(map(_as_chat, _rows(data / "gsm8k/test.jsonl")[:_MATH_PROBLEMS]))
    train, test = zip(*sites.values(), strict=True)
    # No round is evaluated, so the first site's validation split can hold the problems.
    bed, model = load_chats([*train, math, [], [], *test], dict(zip(sites, _RANKS, strict=True)))
    chat = general_chat(model, tokenizer_in(model.folder))
    assert chat is not None
    checks = RetentionCheck(model, chat), RetentionCheck(model, chat, UNSEEN)
    return _Study(bed, _SETTINGS[source], bed.sites[0].validation, *checks)


def _banks() -> dict[str, tuple[_Chats, _Chats]]:
    chats = {f"bank-{letter}": _rows(_CHATS / f"chats-{letter}.jsonl") for letter in "abc"}
    return {name: (own[:_TRAINING_CHATS], own[_TRAINING_CHATS:]) for name, own in chats.items()}


def _websites(data: Path) -> dict[str, tuple[_Chats, _Chats]]:
    def chats(split: str, site: str, count: int) -> _Chats:
        return [_as_chat(row) for row in _rows(data / f"medquad/{split}.jsonl") if row["site"] == site][:count]

    return {
        site.lower(): (chats("train", site, count), chats("test", site, _TEST_RECORDS))
        for site, count in _WEBSITES.items()
    }


def _rows(file: Path) -> _Chats:
    return [json.loads(line) for line in file.read_bytes().splitlines()]


def _as_chat(row: dict[str, Any]) -> dict[str, Any]:
    return as_chat(row["question"], row["answer"])


if __name__ == "__main__":
    main()
