"""Personalization with a custom script: the same loop fine-tunes locally, and its metric selects the adapter."""

import json
from functools import partial
from pathlib import Path
from typing import Any

import own_script
import pytest
import torch
from coordinators import observing, serving
from own_sites import EXAMPLES, Tiny, beside, custom_federation, data, site_file, take_part
from own_trainer import HEAD, examples, trainer_of
from peft import PeftModel
from tiny_models import save_bert

import raflora
from raflora.common.errors import ConfigError
from raflora.common.settings import load_settings
from raflora.worker.agent.personalization.evaluation import custom_script_outcomes
from raflora.worker.agent.personalization.on_demand import request_personalization
from raflora.worker.agent.personalization.selection import Adapter
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig
from raflora.worker.trainer_protocol import Evaluated

pytestmark = [pytest.mark.search, pytest.mark.torch]

AFTERWARDS = 'home = "afterwards"'


def right_signs(model: Tiny) -> list[float]:
    """Return, for each record, the fraction of outputs that have the correct sign."""
    x, y = data(99)
    with torch.no_grad():
        return [float(row) for row in ((model(x) > 0) == (y > 0)).float().mean(1)]


async def test_a_loop_continues_with_personalization_and_reports_the_gain(tmp_path: Path) -> None:
    config = custom_federation(tmp_path, rounds__min_clients=1, rounds__evaluate_every=1, training__local_steps=30)
    model = Tiny()
    at_home = []

    def measure() -> dict[str, Any]:
        outcomes = right_signs(model)
        return {"signs": sum(outcomes) / EXAMPLES, "outcomes": outcomes}

    async with serving(config) as address, observing(address) as observer:
        file = site_file(tmp_path, "ada", address, 2, "")
        file.write_text(f"{AFTERWARDS}\n{file.read_text()}")
        call = partial(take_part, file, 0, model, evaluate=measure, num_test_examples=EXAMPLES)
        [(adapted, rounds)] = await beside(
            partial(call, on_round=lambda round, _: at_home.append(round.is_at_home)),
        )
        status = await observer.finished()
    # Two federated rounds, two local-only rounds, then two rounds of local fine-tuning on top of each adapter.
    assert (rounds, at_home) == ([1, 2, 1, 2, 1, 2, 1, 2], [False] * 2 + [True] * 6)
    assert "outcomes" not in status.last_round.evaluations[0].metrics
    gain = json.loads((tmp_path / "ada/home/gain.json").read_text())
    assert gain["sentence"].startswith("On your 32 test records: local-only ")
    assert gain["together"] == pytest.approx(sum(right_signs(model)) / EXAMPLES)  # the global adapter is restored
    own = PeftModel.from_pretrained(Tiny(), str(tmp_path / "ada/home")).eval()
    assert gain["home"] == pytest.approx(sum(right_signs(own)) / EXAMPLES)
    assert {one["kind"] for one in map(json.loads, (tmp_path / "ada/egress.jsonl").read_text().splitlines())} == {
        *("join", "update", "evaluation")
    }
    assert (await request_personalization(tmp_path / "ada")).sentence == gain["sentence"]
    assert adapted is not None


async def test_a_trainers_metric_is_computed_per_record(tmp_path: Path) -> None:
    base = save_bert(tmp_path / "base")
    config = custom_federation(tmp_path, adapter=HEAD, rounds__min_clients=1, training__local_steps=10)

    def accuracy(found: Any) -> dict[str, float]:
        return {"accuracy": float((found.predictions.argmax(-1) == found.label_ids).mean())}

    trainer = trainer_of(base, tmp_path / "out", eval_dataset=examples(30, 2), compute_metrics=accuracy)
    async with serving(config) as address:
        file = site_file(tmp_path, "ada", address, 2, "")
        file.write_text(f"{AFTERWARDS}\n{file.read_text()}")
        await beside(partial(raflora.federate, trainer, file))
    gain = json.loads((tmp_path / "ada/home/gain.json").read_text())
    assert gain["num_records"] == 30
    assert gain["together"] == pytest.approx(trainer.evaluate()["eval_accuracy"])
    assert trainer.compute_metrics is accuracy


async def test_without_the_setting_a_loop_runs_only_the_federated_rounds_and_the_error_names_the_setting(
    tmp_path: Path,
) -> None:
    config = custom_federation(tmp_path, rounds__min_clients=1, rounds__num_rounds=1, rounds__evaluate_every=0)
    async with serving(config) as address:
        file = site_file(tmp_path, "ada", address, 2)
        [(_, rounds)] = await beside(partial(take_part, file, 0, Tiny()))
        with pytest.raises(ConfigError, match='set home = "afterwards" and run the script again'):
            await request_personalization(tmp_path / "ada")
        assert rounds == [1]
        file.write_text(f"{AFTERWARDS}\n{file.read_text()}")  # follow the advice while the coordinator is still up
        [(_, rounds)] = await beside(partial(take_part, file, 0, Tiny()))
    assert rounds == [1], "fine-tuning only, because no baseline could be compared"
    told = json.loads((tmp_path / "ada/home/gain.json").read_text())["sentence"]
    assert "your script has no evaluation; pass `evaluate` and `num_test_examples` to raflora.join" in told


@pytest.mark.nightly
async def test_a_personalization_request_restarts_the_script_that_the_worker_ran(tmp_path: Path) -> None:
    config = custom_federation(tmp_path, rounds__min_clients=1, rounds__num_rounds=1, rounds__evaluate_every=0)
    async with serving(config) as address:
        more = f'[trainer]\nscript = "{own_script.__file__}"\narguments = ["{tmp_path}/ada.toml", "0"]'
        settings = load_settings(WorkerConfig, site_file(tmp_path, "ada", address, 2, more))
        settings.state_dir.mkdir()
        await work(settings)
    assert not (tmp_path / "ada/home").exists()
    gain = await request_personalization(tmp_path / "ada")  # without a coordinator
    assert "your script has no evaluation" in gain.sentence
    PeftModel.from_pretrained(Tiny(), str(tmp_path / "ada/home"))


def test_a_metric_that_cannot_be_compared_gets_advice() -> None:
    def found(**metrics: float) -> Any:
        return custom_script_outcomes({kept: Evaluated(100, metrics) for kept in Adapter})

    assert "`outcomes`, a list with one score from 0 to 1 per record" in found(eval_loss=1.0).untold
    outcomes = found(accuracy=0.9, eval_loss=1.0)
    assert (sum(outcomes.alone), len(outcomes.alone)) == (90, 100)
    # Per-record outcomes are unknown: 1.96 * sqrt(2 * 0.892 * 0.108 / 102)
    assert outcomes.difference(outcomes.home, than=outcomes.alone).give_or_take == pytest.approx(0.0852, abs=1e-4)
