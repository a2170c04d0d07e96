"""Industries of MultiDoGO as sites that teach the testbed (testbed.py) to write intents and slots as JSON."""

import json
from collections.abc import Mapping, Sequence, Sized
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from benchmarks import testbed
from benchmarks.site_model_tables import CHAT_MODEL
from raflora.common.lora.adapter import Adapter
from raflora.common.recipe.defaults import defaults_of
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.defaults import default_settings
from raflora.simulation.clients.local_work import EvaluationSet
from raflora.simulation.clients.torch_work import Examples, TorchWork
from raflora.simulation.data.population import SimulatedClient
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import load_data
from raflora.worker.trainer.activation_cache import keep_frozen
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model
from raflora.worker.trainer_protocol import ModelOrder

TASK = "causal-lm"
GLOBAL_RANK = 32
DEFAULTS = defaults_of(TASK)
SHARES = {"airline": 1.0, "finance": 0.45, "media": 0.2, "software": 0.1}  # of the largest site's records
_HELD_OUT = 150  # validation records per site, and as many test records


@dataclass(frozen=True)
class Testbed:
    """The model with all records, and the sites."""

    work: TorchWork
    sites: Sequence[SimulatedClient]
    pairs: Sequence[testbed.Pair]

    def losses(self, adapter: Adapter, split: str) -> dict[str, float]:
        """Return each site's loss on its "validation" or "test" records."""
        sets = {site.client_id: EvaluationSet("validation", getattr(site, split)) for site in self.sites}
        return {name: round(self.work.evaluate(adapter, own, scaling=1.0).loss, 4) for name, own in sets.items()}


def load_testbed(data: Path, shares: Mapping[str, float], largest: int, folder: Path, rank: int = 8) -> Testbed:
    """Save the model in `folder`, and load it for sites that have these shares of `largest` records."""
    source = data / "multidogo"
    own = [_pairs(source / "train.jsonl", name, _HELD_OUT + round(share * largest)) for name, share in shares.items()]
    tests = [_pairs(source / "test.jsonl", name, _HELD_OUT) for name in shares]
    splits = [*(each[_HELD_OUT:] for each in own), *(each[:_HELD_OUT] for each in own), *tests]
    return load_splits(splits, dict.fromkeys(shares, rank), folder)


def load_splits(
    splits: Sequence[Sequence[testbed.Pair]],
    ranks: Mapping[str, int],
    folder: Path,
    base_model: str = testbed.MODEL,
    targets: Sequence[str] = (),
    *,
    work: type[TorchWork] = TorchWork,
) -> Testbed:
    """Save the model in `folder`, and load it. `splits` has the sites' training, then validation, then test records."""
    pairs = [pair for split in splits for pair in split]
    testbed.save_model(pairs, folder / "model", base_model)
    file = folder / "records.jsonl"
    file.write_text("".join(json.dumps(testbed.record_of(pair)) + "\n" for pair in pairs))
    order = ModelOrder(TASK, (), tuple(targets) or ("all-linear",), (), lora_rank=max(ranks.values()), seed=0)
    model = load_model(ModelConfig(path=str(folder / "model"), device="cpu", offline=True), order)
    config = DataConfig(train=str(file), test=str(file), prompt_column="prompt", response_column="response")
    preparation = model.task.prepare(model.folder, model.base, model.labels, config)
    loaded = load_data(config, preparation, seed=0, offline=True, task=TASK)
    if targets:
        preparation, loaded = keep_frozen(model, preparation, replace(loaded, test=()))
    examples = loaded.train
    assert len(examples) == len(pairs), "the sites are ranges of the records"
    return Testbed(work(model, Examples(examples, (), preparation.collator)), _sites_of(splits, ranks), pairs)


def load_chats(splits: Sequence[Sequence[Mapping[str, Any]]], ranks: Mapping[str, int]) -> tuple[Testbed, AdaptedModel]:
    """Load the chat model as it is published, with its template. `splits` is that of `load_splits`, with chats."""
    order = ModelOrder(TASK, (), ("all-linear",), (), lora_rank=max(ranks.values()), seed=0)
    model = load_model(ModelConfig(path=CHAT_MODEL, device="cpu"), order)
    with TemporaryDirectory() as folder:
        file = Path(folder) / "records.jsonl"
        file.write_text("".join(json.dumps(chat) + "\n" for split in splits for chat in split))
        config = DataConfig(train=str(file), test=str(file), batch_by_length=True)  # as joining sets it
        preparation = model.task.prepare(model.folder, model.base, model.labels, config)
        examples = load_data(config, preparation, seed=0, offline=True, task=TASK).train
    assert len(examples) == sum(map(len, splits)), "the sites are ranges of the records"
    return Testbed(TorchWork(model, Examples(examples, (), preparation.collator)), _sites_of(splits, ranks), ()), model


def as_chat(question: str, answer: str) -> dict[str, Any]:
    """Return a record with one turn of each side."""
    return {"messages": [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]}


def default_config(rounds: Mapping[str, Any]) -> CoordinatorConfig:
    """Return what `raflora init` writes, with these settings in [rounds] and without evaluations."""
    settings = default_settings(GLOBAL_RANK, TASK)
    settings["adapter"]["target_modules"] = ["all-linear"]
    settings["model"] = {"base_model": testbed.MODEL, "task": TASK}
    return CoordinatorConfig.model_validate(
        {"name": "testbed", "rounds": {"evaluate_every": 0, "min_clients": len(SHARES), **rounds}, **settings}
    )


def _sites_of(splits: Sequence[Sized], ranks: Mapping[str, int]) -> list[SimulatedClient]:
    ranges = [np.arange(*ends) for ends in pairwise(np.cumsum([0, *map(len, splits)]))]
    return [SimulatedClient(name, ranks[name], *ranges[number :: len(ranks)]) for number, name in enumerate(ranks)]


def _pairs(file: Path, site: str, count: int) -> list[testbed.Pair]:
    rows = [row for line in file.read_text().splitlines() if (row := json.loads(line))["site"] == site]
    pairs = testbed.tokenized([row["request"] for row in rows], [row["json"] for row in rows])
    short = [pair for pair in pairs if testbed.is_short(pair)]
    if len(short) < count:
        raise SystemExit(f"{file} has {len(short)} short records of {site}, but {count} are needed")
    return short[:count]
