"""The head statistics of a real model, from single trainers and from a process group."""

import asyncio
import json
from pathlib import Path

import numpy as np
import pytest
import torch
from coordinators import SPEC, config_of, observing, serving
from safetensors.numpy import load
from tiny_models import DISTILBERT_ORDER, MOODS, WORDS, save_distilbert
from transformers import AutoModel, AutoTokenizer

from raflora.common.lora.adapter import Adapter, initial_adapter
from raflora.common.lora.head_statistics import HeadStatistics, OutputLayer
from raflora.common.recipe.versions import LATEST, recipe_named
from raflora.coordinator.aggregation.closed_form_head import label_impurity, skew_factor, with_closed_form_head
from raflora.worker.agent.run import work
from raflora.worker.config import CoordinatorAddress, DataConfig, LaunchConfig, ModelConfig, WorkerConfig

pytestmark = [pytest.mark.search, pytest.mark.torch]

CLASSES = {"ada": (0, 1), "bob": (1, 2)}  # each site lacks one


def records_of(name: str) -> list[tuple[str, int]]:
    generator = np.random.default_rng(list(name.encode()))
    labels = np.resize(CLASSES[name], 21).tolist()
    # An untrained model's features depend almost only on the first word, so that word must vary within a class.
    firsts = [WORDS[c + generator.integers(4)] for c in labels]
    return [
        (" ".join([first, *generator.choice(WORDS, generator.integers(2, 7))]), c)
        for first, c in zip(firsts, labels, strict=True)
    ]


def site(folder: Path, name: str, address: str, launch: LaunchConfig) -> WorkerConfig:
    (folder / name).mkdir()
    file = folder / f"{name}.jsonl"
    file.write_text("".join(json.dumps({"text": text, "label": MOODS[c]}) + "\n" for text, c in records_of(name)))
    return WorkerConfig(
        name=name,
        rank=4,
        threads=1,
        home="off",
        state_dir=folder / name,
        coordinator=CoordinatorAddress(address=address),
        model=ModelConfig(path=str(folder / "model"), device="cpu", offline=True),
        data=DataConfig(train=str(file), test=str(file)),
        launch=launch,
    )


def pooled_statistics(model: Path, head: dict[str, np.ndarray]) -> HeadStatistics:
    """Compute the statistics of all records with plain transformers."""
    texts, labels = zip(*(record for name in CLASSES for record in records_of(name)), strict=True)
    batch = AutoTokenizer.from_pretrained(model)(list(texts), padding=True, return_tensors="pt")
    with torch.no_grad():
        states = AutoModel.from_pretrained(model)(batch["input_ids"], batch["attention_mask"]).last_hidden_state
    features = np.maximum(
        states[:, 0].double().numpy() @ head["pre_classifier.weight"].T + head["pre_classifier.bias"], 0
    )
    members = np.eye(3)[list(labels)]
    return HeadStatistics(members.sum(axis=0), members.T @ features, features.T @ features)


@pytest.mark.nightly
@pytest.mark.parametrize(
    "launch",
    [LaunchConfig(), pytest.param(LaunchConfig(processes=2, shard_base=True), marks=pytest.mark.search)],
    ids=["single", "sharded"],
)
async def test_the_published_head_is_that_of_the_pooled_records(launch: LaunchConfig, tmp_path: Path) -> None:
    model = save_distilbert(tmp_path / "model")
    order = DISTILBERT_ORDER
    layers = {"target_modules": order.target_modules, "modules_to_save": order.modules_to_save}
    config = config_of(
        tmp_path / "coordinator",
        model__labels=list(MOODS),
        adapter={**layers, "global_rank": 8, "download": "whole", "core": True, "head": "closed-form"},
        rounds__num_rounds=1,
        rounds__min_clients=2,
        training={"learning_rate": 1e-2, "local_steps": 2, "batch_size": 4},
    )
    async with serving(config) as address, observing(address) as observer:
        sites = site(tmp_path, "ada", address, launch), site(tmp_path, "bob", address, LaunchConfig())
        await asyncio.gather(*map(work, sites))
        published = load((await observer.fetch())[1])
    layer = OutputLayer("classifier", 3, 16, has_bias=True)
    counts = np.array([[11.0, 10.0, 0.0], [0.0, 11.0, 10.0]])
    skew = skew_factor(sum(map(label_impurity, counts)), counts.sum(axis=0))
    expected = with_closed_form_head(
        Adapter(initial_adapter(SPEC, 1, seed=0).modules, {}),
        layer,
        pooled_statistics(model, published),
        skew,
        recipe=recipe_named(LATEST),
    )
    assert expected is not None
    for name, tensor in expected.tensors.items():
        np.testing.assert_allclose(published[name], tensor, atol=1e-3 * np.abs(tensor).max())
