"""Four rounds of a tiny language model with recipe 5, as stored in tests/stored/recipes/language.json.

    python tests/language_pins.py    adds the cases that the file lacks; a stored case never changes

Server momentum starts in round 3, and a site's carried error in round 2. The settings are written out, so
that a case stays as it is when `raflora init` changes.
"""

import atexit
import json
import shutil
import tempfile
from contextlib import nullcontext
from dataclasses import replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import torch
from recipe_pins import STORED, arithmetic
from task_cases import text, words
from tiny_models import tiny_llama
from transformers import AutoModelForCausalLM

from raflora.common.lora.codec import digest_of, encode
from raflora.common.secure_aggregation import narrow_words
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.manifest import Manifest
from raflora.simulation.clients.torch_work import Examples, TorchWork
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.driver import Setup
from raflora.simulation.engine.federation import initialize_federation, publish_next
from raflora.simulation.experiment import PrivacySection
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import load_data
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer_protocol import ModelOrder

FILE = STORED / "language.json"
ROUNDS = 4
RANKS = (4, 2, 4, 2, 4)
SETTINGS_OF_0_8_9 = {
    "model": {"base_model": "tiny", "task": "causal-lm"},
    "adapter": {
        "target_modules": ["q_proj", "down_proj"],
        "global_rank": 4,
        "download": "whole",
        "remainder": "fine",
        "core": True,
        "wire_dtype": "bfloat16",
        "transfer": "changes",
    },
    "rounds": {"passes": 4 / 3, "min_records": 256, "skip_small_sites": True, "min_clients": 3, "evaluate_every": 0},
    "aggregation": {"shrinkage": "share", "step_weights": True, "momentum": "auto", "max_change": 4.0},
    "training": {
        "learning_rate": 1e-3,
        "batch_size": 2,
        "optimizer": "muon",
        "epoch_parts": 3,
        "freeze_token_layers": True,
    },
}
_UNEQUAL = (36, 30, 24, 24, 24)  # the first two take more than four steps in a round, and so get step weights
_SECURE = {"method": "raflora-factors", "masked": True, "secure_reports": True}
_SHORT_ROUNDS = {"rounds": {"passes": 2 / 3, "min_records": 8}}
_UNCOMPRESSED = {"adapter": {"wire_dtype": "float32", "transfer": "values"}}
_BALANCED = {"step_weights": "balanced"}
_SKIPPING = (48, 48, 48, 24, 48)
_SUMS = {"method": "raflora-factors"}  # of a large model
# The settings that the pins scale down to the tiny model, and those that only say when to wait or what to report.
UNPINNED = {"target_modules", "global_rank", "batch_size", "passes", "num_rounds", "evaluate_every", "scored_answers"}
UNPINNED |= {"min_clients", "quorum", "round_deadline_seconds", "max_wait_seconds", "first_round_seconds"}


def _changed(settings, *changes):
    for change in changes:
        settings = {name: settings.get(name, {}) | change.get(name, {}) for name in settings | change}
    return settings


def _of_0_8_9(*changes):
    return _changed(SETTINGS_OF_0_8_9, *changes)


def _of_0_10_0(*changes):
    rounds = {"max_passes": 6, "continue_schedule": True, "evaluate_every": 1}
    training = {"local_epochs": 1, "freeze_token_layers": False, "replay": True}
    aggregation = {"shrinkage": "sqrt-share", **_BALANCED}
    return _of_0_8_9({"rounds": rounds, "aggregation": aggregation, "training": training}, *changes)


def _of_0_11_0(*changes):
    """These pins were recorded with `recipe = "auto"`, so they also show that naming the recipe changes nothing."""
    return _of_0_10_0({"rounds": {"max_passes": 12}, "training": {"decay": "cooldown", "recipe": "chat"}}, *changes)


_UNTIL_LEARNED = {"rounds": {"max_passes": 60}}
_PRIVATE = {
    "model": SETTINGS_OF_0_8_9["model"],
    "adapter": {"target_modules": ["q_proj", "down_proj"], "global_rank": 4},
    "rounds": {"num_rounds": ROUNDS, "min_clients": 3, "evaluate_every": 0, "continue_schedule": True},
    "aggregation": _SECURE | {"method": "core", "epsilon": 8, "private_step": "orthogonal", "momentum": 0.5},
    "training": {"learning_rate": 1e-2, "final_fraction": 0.3, "batch_size": 32, "replay": True},
}
CASES = {  # the sites' records, and the settings
    "plain": (_UNEQUAL, _of_0_8_9()),
    "secure": (_UNEQUAL, _of_0_8_9({"aggregation": _SECURE})),
    "skipping": (_SKIPPING, _of_0_8_9(_SHORT_ROUNDS)),
    "uncompressed": (_UNEQUAL, _of_0_8_9(_UNCOMPRESSED)),
    "balanced, uncompressed": (_UNEQUAL, _of_0_8_9(_UNCOMPRESSED, {"aggregation": _BALANCED})),
    "balanced, secure, skipping": (_SKIPPING, _of_0_8_9(_SHORT_ROUNDS, {"aggregation": _SECURE | _BALANCED})),
    "secure, uncompressed": (_UNEQUAL, _of_0_8_9(_UNCOMPRESSED, {"aggregation": _SECURE})),
    "0.10.0": (_UNEQUAL, _of_0_10_0()),
    "0.10.0, secure": (_UNEQUAL, _of_0_10_0({"aggregation": _SECURE})),
    "0.10.0, large model": (_UNEQUAL, _of_0_10_0({"aggregation": _SUMS})),
    "0.10.0, uncompressed": (_UNEQUAL, _of_0_10_0(_UNCOMPRESSED, {"rounds": {"max_passes": None}})),
    "0.10.0, private": (_UNEQUAL, _PRIVATE),
    "0.11.0": (_UNEQUAL, _of_0_11_0()),
    "0.11.0, secure": (_UNEQUAL, _of_0_11_0({"aggregation": _SECURE})),
    "0.11.0, large model": (_UNEQUAL, _of_0_11_0({"aggregation": _SUMS})),
    "0.11.0, uncompressed": (_UNEQUAL, _of_0_11_0(_UNCOMPRESSED, {"rounds": {"max_passes": None}})),
    "0.12.0": (_UNEQUAL, _of_0_11_0(_UNTIL_LEARNED)),
    "0.12.0, secure": (_UNEQUAL, _of_0_11_0(_UNTIL_LEARNED, {"aggregation": _SECURE})),
    "0.12.0, secure, nearest": (_UNEQUAL, _of_0_11_0(_UNTIL_LEARNED, {"aggregation": _SECURE})),
    "0.12.0, secure, uncompressed": (_UNEQUAL, _of_0_11_0(_UNTIL_LEARNED, _UNCOMPRESSED, {"aggregation": _SECURE})),
    "0.12.0, large model": (_UNEQUAL, _of_0_11_0(_UNTIL_LEARNED, {"aggregation": _SUMS})),
}
_NUM_RECORDS = 216
_VALIDATION = 4  # records per site, where a case is evaluated
_PROJECTIONS = 32


def setup_of(case):
    """Return the simulated federation of a case."""
    sizes, settings = CASES[case]
    work = tiny_language_model(scale_of(case))[0]
    manifest = Manifest.of(CoordinatorConfig.model_validate({"name": "pins", **settings}), work.spec, "")
    *rows, rest = np.split(np.arange(_NUM_RECORDS), np.cumsum(sizes))
    validation = [rest[n :: len(RANKS)][:_VALIDATION] for n in range(len(RANKS))]
    sites = [SimulatedClient(f"site{n}", rank, rows[n], validation[n]) for n, rank in enumerate(RANKS)]
    return Setup(manifest, sites, work, privacy=PrivacySection(epsilon=8) if "private" in case else None)


def scale_of(case):
    """With weights as small as a new model's, the adapter hardly changes an answer, so replay would have no effect."""
    return 8 if CASES[case][1]["training"].get("replay") else 1


def with_recipe(setup, changes):
    """Return the federation with other constants, such as "weight_step=84"."""
    return replace(setup, manifest=replace(setup.manifest, recipe_name=f"{setup.manifest.recipe_name} {changes}"))


def rounding_of(case):
    """Return the context in which a case trains. A secure sum rounds at random, unless the case says "nearest"."""
    halves = SimpleNamespace(add_to=lambda words: words.fill(128))
    return patch.object(narrow_words, "MaskStream", lambda *_: halves) if "nearest" in case else nullcontext()


def trained(setup):
    """Return the checkpoint after the last pinned round."""
    checkpoint = initialize_federation(setup).checkpoint
    for _ in range(ROUNDS):
        checkpoint = publish_next(setup, checkpoint).checkpoint
    assert checkpoint.state.round == ROUNDS
    return checkpoint


def projections_of(products):
    """Return a few random projections of the layers' products, whose distances are about those of the adapters."""
    values = np.concatenate([np.ravel(products[name]) for name in sorted(products)])
    return np.random.RandomState(0).standard_normal((_PROJECTIONS, len(values))) @ values


def products_of(adapter):
    """Return each layer's change, or the core matrices of a private federation, which trains nothing else."""
    return {name: each.lora_B @ each.lora_A for name, each in adapter.modules.items()} or adapter.tensors


def distance_to_pin(case, products):
    """Return the distance to the pinned adapter, relative to its size."""
    pinned = np.array(json.loads(FILE.read_text())[case]["projections"])
    return np.linalg.norm(projections_of(products) - pinned) / np.linalg.norm(pinned)


@cache
def tiny_language_model(scale):
    """Return the simulation's trainer, the model without an adapter, and the examples."""
    folder = tempfile.mkdtemp()
    atexit.register(shutil.rmtree, folder)  # a private round reads the tokenizer again
    order = ModelOrder("causal-lm", (), tuple(SETTINGS_OF_0_8_9["adapter"]["target_modules"]), (), 4, seed=0)
    base = AutoModelForCausalLM.from_pretrained(tiny_llama(Path(folder, "model")))
    for weight in base.parameters():
        weight.data *= scale if weight.ndim == 2 else 1
    base.save_pretrained(Path(folder, "model"))
    model = load_model(ModelConfig(path=str(Path(folder, "model")), device="cpu", offline=True), order)
    file = Path(folder, "records.jsonl")
    records = ({"prompt": f"{text(n)} {n}", "response": " ".join(words(n)[1:])} for n in range(_NUM_RECORDS))
    file.write_text("\n".join(map(json.dumps, records)))
    config = DataConfig(train=str(file), test=str(file), prompt_column="prompt", response_column="response")
    preparation = model.task.prepare(model.folder, model.base, model.labels, config)
    data = load_data(config, preparation, seed=0, offline=True, task="causal-lm")
    examples = Examples(list(data.train), (), preparation.collator)
    return TorchWork(model, examples), base, examples


def _record():
    torch.set_num_threads(1)
    silence_libraries()
    set_up_logs("text", "error")
    pins = json.loads(FILE.read_text()) if FILE.exists() else {}
    for case in (case for case in CASES if case not in pins):
        with rounding_of(case):
            adapter = trained(setup_of(case)).adapter
        projections = [float(f"{each:.6g}") for each in projections_of(products_of(adapter))]
        pins[case] = {"arithmetic": arithmetic(), "digest": digest_of(encode(adapter)), "projections": projections}
        FILE.write_text(json.dumps(pins, indent=1) + "\n")


if __name__ == "__main__":
    _record()
