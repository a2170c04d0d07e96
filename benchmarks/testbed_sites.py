"""Sites that train the testbed (testbed.py), or the chat model as it is published."""

import json
from collections.abc import Collection, Mapping, Sequence, Sized
from dataclasses import dataclass, replace
from itertools import pairwise, zip_longest
from pathlib import Path
from statistics import mode
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from benchmarks import testbed
from benchmarks.testbed import CHAT_MODEL
from raflora.simulation.clients.torch_work import Examples, TorchWork
from raflora.simulation.data.population import SimulatedClient
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.facts import Dialogue
from raflora.worker.data.loading import Example, load_data
from raflora.worker.trainer.activation_cache import keep_frozen
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model
from raflora.worker.trainer.tasks.task import IGNORE_INDEX
from raflora.worker.trainer_protocol import ModelOrder

TASK = "causal-lm"
GLOBAL_RANK = 32


@dataclass(frozen=True)
class Testbed:
    """The model with all records, and the sites."""

    work: TorchWork
    sites: Sequence[SimulatedClient]
    pairs: Sequence[testbed.Pair]

    def constant_share(self, site: SimulatedClient) -> float:
        """Return the share of the site's test records that have its most frequent training answer."""
        train, test = ([tuple(self.pairs[number][1]) for number in split] for split in (site.train, site.test))
        return test.count(mode(train)) / len(test)


def load_splits(
    splits: Sequence[Sequence[testbed.Pair]],
    ranks: Mapping[str, int],
    folder: Path,
    base_model: str = testbed.MODEL,
    targets: Sequence[str] = (),
    *,
    untrained: Sequence[Collection[int]] = (),
) -> Testbed:
    """Save the model in `folder`, and load it. `splits` has the sites' training, then validation, then test records.

    `untrained` has the places of the tokens that are no targets, for each of the first records.
    """
    pairs = [pair for split in splits for pair in split]
    testbed.save_model(pairs, folder / "model", base_model)
    file = folder / "records.jsonl"
    file.write_text("".join(json.dumps(testbed.record_of(pair, base_model)) + "\n" for pair in pairs))
    order = ModelOrder(TASK, (), tuple(targets) or ("all-linear",), (), lora_rank=max(ranks.values()), seed=0)
    model = load_model(ModelConfig(path=str(folder / "model"), device="cpu", offline=True), order)
    config = DataConfig(
        train=str(file), test=str(file), prompt_column="prompt", response_column="response", answer_form="text"
    )
    preparation = model.task.prepare(model.folder, model.base, model.labels, config)
    loaded = load_data(config, preparation, seed=0, offline=True, task=TASK)
    if targets:
        preparation, loaded = keep_frozen(model, preparation, replace(loaded, test=()))
    examples = loaded.train
    if any(untrained):
        examples = [_without(each, places) for each, places in zip_longest(examples, untrained, fillvalue=())]
    assert len(examples) == len(pairs), "the sites are ranges of the records"
    used = loaded.preprocessing and replace(loaded.preprocessing, prompt_template=testbed.TEMPLATE)
    work = TorchWork(model, Examples(examples, (), preparation.collator, used))
    return Testbed(work, _sites_of(splits, ranks), pairs)


def load_chats(
    splits: Sequence[Sequence[Mapping[str, Any]]],
    ranks: Mapping[str, int],
    targets: Sequence[str] = (),
    dialogues: Sequence[Dialogue] = (),
) -> tuple[Testbed, AdaptedModel]:
    """Load the chat model as it is published, with its template. `splits` is that of `load_splits`, with chats."""
    order = ModelOrder(TASK, (), tuple(targets) or ("all-linear",), (), lora_rank=max(ranks.values()), seed=0)
    model = load_model(ModelConfig(path=CHAT_MODEL, device="cpu"), order)
    with TemporaryDirectory() as folder:
        file = Path(folder) / "records.jsonl"
        file.write_text("".join(json.dumps(chat) + "\n" for split in splits for chat in split))
        config = DataConfig(train=str(file), test=str(file))
        preparation = model.task.prepare(model.folder, model.base, model.labels, config)
        loaded = load_data(config, preparation, seed=0, offline=True, task=TASK)
    if targets:
        preparation, loaded = keep_frozen(model, preparation, replace(loaded, test=()))
    examples = loaded.train
    assert len(examples) == sum(map(len, splits)), "the sites are ranges of the records"
    work = TorchWork(model, Examples(examples, (), preparation.collator, loaded.preprocessing, dialogues))
    return Testbed(work, _sites_of(splits, ranks), ()), model


def as_chat(question: str, answer: str) -> dict[str, Any]:
    """Return a record with one turn of each side."""
    return {"messages": [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]}


def _without(example: Any, places: Any) -> Example:
    labels = [IGNORE_INDEX if at in places else label for at, label in enumerate(example["labels"])]
    return {**example, "labels": labels}


def _sites_of(splits: Sequence[Sized], ranks: Mapping[str, int]) -> list[SimulatedClient]:
    ranges = [np.arange(*ends) for ends in pairwise(np.cumsum([0, *map(len, splits)]))]
    return [SimulatedClient(name, ranks[name], *ranges[number :: len(ranks)]) for number, name in enumerate(ranks)]
