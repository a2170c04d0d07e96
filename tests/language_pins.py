"""Four rounds of a tiny language model with recipe 5, as stored in tests/stored/recipes/language.json.

    python tests/language_pins.py    adds the cases that the file lacks; a stored case never changes

Server momentum starts in round 3, and a site's momentum and carried error in round 2. The settings are written out, so
that a case stays as it is when `raflora init` changes.
"""

import json
import tempfile
from dataclasses import replace
from functools import cache
from pathlib import Path

import numpy as np
import torch
from recipe_pins import STORED, arithmetic
from task_cases import text, words
from tiny_models import tiny_llama
from transformers import AutoModelForCausalLM

from raflora.common.lora.codec import digest_of, encode
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.manifest import Manifest
from raflora.simulation.clients.torch_work import Examples, TorchWork
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.federation import Setup, initialize_federation, publish_next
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
_BALANCED = {"step_weights": "balanced"}  # what `init` writes since 0.9.0
CASES = {  # the sites' records, and the changes of the settings
    "plain": (_UNEQUAL, {}),
    "secure": (_UNEQUAL, {"aggregation": _SECURE}),
    "skipping": ((48, 48, 48, 24, 48), _SHORT_ROUNDS),
    "few records": (_UNEQUAL, {"rounds": {"adapt_to_size": True}}),
    "uncompressed": (_UNEQUAL, _UNCOMPRESSED),
    "balanced, uncompressed": (_UNEQUAL, {**_UNCOMPRESSED, "aggregation": _BALANCED}),
    "balanced, secure, skipping": ((48, 48, 48, 24, 48), {**_SHORT_ROUNDS, "aggregation": _SECURE | _BALANCED}),
    "secure, uncompressed": (_UNEQUAL, {**_UNCOMPRESSED, "aggregation": _SECURE}),
}
_NUM_RECORDS = 216
_PROJECTIONS = 32


def setup_of(case):
    """Return the simulated federation of a case."""
    sizes, changes = CASES[case]
    settings = {name: section | changes.get(name, {}) for name, section in SETTINGS_OF_0_8_9.items()}
    work = tiny_language_model()[0]
    manifest = Manifest.of(CoordinatorConfig.model_validate({"name": "pins", **settings}), work.spec, "")
    rows = np.split(np.arange(_NUM_RECORDS), np.cumsum(sizes))
    sites = [SimulatedClient(f"site{n}", rank, rows[n], rows[n][:0]) for n, rank in enumerate(RANKS)]
    setup = Setup(manifest, sites, work)
    # Nor are the directions shortened from which a site estimates their rotation.
    return with_recipe(setup, "momentum_projection=99 momentum_ridge=1e-9") if "uncompressed" in case else setup


def with_recipe(setup, changes):
    """Return the federation with other constants, such as "weight_step=84"."""
    return replace(setup, manifest=replace(setup.manifest, recipe_name=f"{setup.manifest.recipe_name} {changes}"))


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
    return {name: each.lora_B @ each.lora_A for name, each in adapter.modules.items()}


def distance_to_pin(case, products):
    """Return the distance to the pinned adapter, relative to its size."""
    pinned = np.array(json.loads(FILE.read_text())[case]["projections"])
    return np.linalg.norm(projections_of(products) - pinned) / np.linalg.norm(pinned)


@cache
def tiny_language_model():
    """Return the simulation's trainer, the model without an adapter, and the examples."""
    with tempfile.TemporaryDirectory() as folder:
        order = ModelOrder("causal-lm", (), tuple(SETTINGS_OF_0_8_9["adapter"]["target_modules"]), (), 4, seed=0)
        model = load_model(ModelConfig(path=str(tiny_llama(Path(folder, "model"))), device="cpu", offline=True), order)
        file = Path(folder, "records.jsonl")
        records = ({"prompt": f"{text(n)} {n}", "response": " ".join(words(n)[1:])} for n in range(_NUM_RECORDS))
        file.write_text("\n".join(map(json.dumps, records)))
        config = DataConfig(train=str(file), test=str(file), prompt_column="prompt", response_column="response")
        preparation = model.task.prepare(model.folder, model.base, model.labels, config)
        data = load_data(config, preparation, seed=0, offline=True, task="causal-lm")
        examples = Examples(list(data.train), (), preparation.collator)
        return TorchWork(model, examples), AutoModelForCausalLM.from_pretrained(model.folder), examples


def _record():
    torch.set_num_threads(1)
    silence_libraries()
    set_up_logs("text", "error")
    pins = json.loads(FILE.read_text()) if FILE.exists() else {}
    for case in (case for case in CASES if case not in pins):
        adapter = trained(setup_of(case)).adapter
        projections = [float(f"{each:.6g}") for each in projections_of(products_of(adapter))]
        pins[case] = {"arithmetic": arithmetic(), "digest": digest_of(encode(adapter)), "projections": projections}
    FILE.write_text(json.dumps(pins, indent=1) + "\n")


if __name__ == "__main__":
    _record()
