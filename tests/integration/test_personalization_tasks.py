"""In a real federation of each task, the site's comparison and `raflora predict` give the federation's own figure."""

import asyncio
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from coordinators import config_of, observing, serving
from tiny_models import WORDS, save_bert, tiny_llama

from raflora.cli.main import main
from raflora.v1 import status_pb2 as pb
from raflora.worker.agent.personalization.on_demand import request_personalization
from raflora.worker.agent.personalization.pipeline import Gain
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig

pytestmark = [pytest.mark.nightly, pytest.mark.torch]
HEAD = {"adapter__modules_to_save": ["classifier"]}
PAIRS = [(one, other) for one in WORDS for other in WORDS]


async def federated(folder: Path, records: Sequence[Mapping[str, Any]], **settings: Any) -> tuple[Gain, Any]:
    """Run one site on the model in `folder/model`, and return its gain and the federation's metrics."""
    data = folder / "data.jsonl"
    data.write_text("".join(json.dumps(record) + "\n" for record in records))
    usual = {"adapter__target_modules": ["all-linear"], "adapter__global_rank": 4, "rounds__min_clients": 1}
    usual |= {"rounds__num_rounds": 1, "training__local_steps": 30, "training__learning_rate": 1e-2}
    usual |= {"rounds__evaluate_every": 1}
    async with serving(config_of(folder / "c", **(usual | settings))) as address:
        site = WorkerConfig.model_validate(
            {"name": "ada", "rank": 4, "state_dir": folder / "ada", "coordinator": {"address": address}}
            | {"model": {"path": str(folder / "model")}, "data": {"train": str(data), "test": str(data)}}
        )
        site.state_dir.mkdir()
        await work(site)
        async with observing(address) as observer:
            rounds = (await observer.status.ListRounds(pb.ListRoundsRequest())).rounds
    return await request_personalization(site.state_dir), dict(rounds[-1].federated_metrics)


async def check_predictions(folder: Path, gain: Gain, capsys: pytest.CaptureFixture[str], *more: str) -> None:
    """Check that the personalized folder reproduces the score that the site was told."""
    capsys.readouterr()
    files = [str(folder / "ada/home"), str(folder / "data.jsonl"), "--out", str(folder / "out.csv")]
    assert await asyncio.to_thread(main, ["predict", *files, "--format", "json", *more]) == 0
    found = json.loads(capsys.readouterr().out)["report"]["metrics"][gain.metric]["value"]
    assert found == pytest.approx(getattr(gain, gain.kept.value), abs=1e-5)


async def test_generated_answers_are_judged_by_exact_match(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    tiny_llama(tmp_path / "model")
    records = [{"prompt": "Who?", "response": f"How many does {name}"} for name in ["Ada", "Bob", "Cleo"] * 8]
    plan = {"evaluation__method": "generation", "evaluation__match": "exact", "evaluation__max_new_tokens": 8}
    gain, metrics = await federated(
        tmp_path, records, model__task="causal-lm", model__labels=[], adapter__modules_to_save=[], **plan
    )
    assert gain.together == pytest.approx(metrics["exact_match"])
    assert max(gain.alone, gain.home) < 0.34 < metrics["token_accuracy"]
    assert "% exact match (" in gain.sentence
    await check_predictions(tmp_path, gain, capsys, "--max-new-tokens", "8")


async def test_entities_are_judged_by_f1(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    save_bert(tmp_path / "model")
    records = [{"tokens": pair, "tags": ["B-A" if pair[0] == "film" and pair[1] < "g" else "O", "O"]} for pair in PAIRS]
    labels = ["O", "B-A", "I-A", "B-B", "I-B"]
    gain, metrics = await federated(tmp_path, records, model__task="token-classification", model__labels=labels, **HEAD)
    assert (gain.metric, gain.together) == ("f1", pytest.approx(metrics["f1"], abs=1e-5))
    assert gain.lacking_classes == ("B",)
    await check_predictions(tmp_path, gain, capsys)


async def test_the_baseline_is_not_cut_off_with_the_federation(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    save_bert(tmp_path / "model")
    records = [{"text": word, "label": word} for word in [*WORDS[:6] * 3, *[WORDS[0]] * 20]]
    settings = {"model__task": "sequence-classification", "model__labels": list(WORDS), **HEAD}
    settings |= {"training__local_steps": 1, "training__learning_rate": 1e-5, "evaluation__metric": "balanced_accuracy"}
    settings |= {"rounds__evaluate_every": 0}  # the training tasks name the metric too
    gain, _ = await federated(tmp_path, records, **settings)
    assert (gain.metric, gain.kept, gain.alone) == ("balanced_accuracy", "together", 1.0)
    assert "too few records of 7 of 8 classes" in (tmp_path / "ada/home/README.md").read_text()
    await check_predictions(tmp_path, gain, capsys)
