"""What the training recipe does, as stored in tests/stored/recipes/. A change that is not meant to alter it must not.

    python tests/recipe_pins.py    rewrites the stored files; say in the commit why they changed

The plans of a released recipe never change. Cases with the same result share an entry.
"""

import json
import platform
import tempfile
import tomllib
from collections import defaultdict
from dataclasses import fields, replace
from importlib.metadata import version
from itertools import product
from pathlib import Path

import numpy as np
import torch
from task_cases import CASES

from raflora.cli.setup.init import _place_settings, _settings
from raflora.cli.setup.init_model import ModelSections
from raflora.cli.setup.init_options import UpdateOptions
from raflora.common.lora.adapter import AdapterSpec, ModuleShape
from raflora.common.lora.codec import digest_of, encode
from raflora.common.recipe.epoch_parts import plan_for_site
from raflora.common.secure_aggregation.roster import Attempt, Member
from raflora.common.secure_aggregation.training_roster import training_roster
from raflora.common.tasks import CUSTOM, TASKS
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.head import Head
from raflora.coordinator.manifest import Manifest, num_rounds_of
from raflora.simulation.clients.torch_work import Examples, TorchWork
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.driver import Setup
from raflora.simulation.engine.federation import initialize_federation, publish_next
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import load_data
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.quiet import silence_libraries

STORED = Path(__file__).with_name("stored") / "recipes"
PROTECTIONS = {
    "plain": UpdateOptions(masked=False),
    "secure": UpdateOptions(),
    "private": UpdateOptions(epsilon=8.0),
    "core": UpdateOptions(method="core", masked=False),
}
MODELS = {"narrow": (64, 5_000), "small": (768, 100_000), "large": (1024, 2_600_000)}  # narrowest layer, per rank
# One task for each row of defaults, and the rules that only secure aggregation and earlier defaults have.
TRAINED = {
    "classifier": ("sequence-classification", "plain", {}),
    "multi-label": ("multi-label-classification", "plain", {}),
    "regression": ("regression", "plain", {"learning_rate": 1e-3}),  # its norm varies less at the usual rate
    "vision-language model in recipe 5": ("image-text-to-text", "plain", {}),
    "seq2seq": ("seq2seq", "plain", {}),
    "preferences": ("dpo", "plain", {}),
    "custom": (CUSTOM, "plain", {}),
    "secure classifier": ("sequence-classification", "secure", {}),
    "drift correction": ("sequence-classification", "plain", {"drift_correction": True, "warmup_steps": 2}),
}
_SECTIONS = ("adapter", "rounds", "recovery", "aggregation", "training", "evaluation")
_PLACE = _place_settings(Path("pins"), "pins", (), 0, is_local=True)
_STABLE_RATE = 3e-5  # at the usual rate, tiny random models turn another CPU's rounding into a 15 % change of the norm
_NUM_RECORDS = (28, 400, 20_000)


def pinned_settings():
    """Return what `raflora init` writes."""
    found = {}
    for task, model, start in product(TASKS, MODELS, ("cold", "warm")):
        for protection in _protections_of(task):
            written = written_by_init(task, protection, *MODELS[model], is_warm=start == "warm")
            found[f"{task}/{protection}/{model}/{start}"] = _lines({name: written.get(name, {}) for name in _SECTIONS})
    return _grouped(found)


def pinned_plans():
    """Return the plans of two rounds, and what sites of three sizes and a secure sum derive from them."""
    spec = AdapterSpec(tuple(ModuleShape(f"layer{index:02}", 256, 256) for index in range(24)))
    found = {}
    for task, corrects_drift in product(TASKS, (False, True)):
        for protection in _protections_of(task):
            if corrects_drift and protection != "plain":
                continue
            config = _config(task, protection, spec, {"drift_correction": corrects_drift, "decay": "linear"})
            name = "5" if config.training.optimizer == "muon" else "4"
            if corrects_drift and name == "5":
                continue
            manifest = replace(Manifest.of(config, spec, ""), recipe_name=name)
            head = Head("0" * 64, skew_factor=0.5) if config.adapter.head == "closed-form" else Head(counted=("a",))
            plans = [manifest.plan(number, "ada", head=head, num_sites=5) for number in (1, 2)]
            case = f"{task}/{protection}/{name}{'/drift' * corrects_drift}"
            found[case] = [*(_changed_fields(plan) for plan in plans), *_derived(manifest, plans[1])]
    return _grouped(found)


def trained_adapter(case, folder):
    """Return the digest and the size of a tiny model's adapter after two rounds at three sites."""
    task, protection, training = TRAINED[case]
    work = _work("sequence-classification" if task == CUSTOM else task, folder)
    config = _config(task, protection, work.spec, {"batch_size": 2, "learning_rate": _STABLE_RATE, **training})
    rows = np.split(np.arange(40), (8, 16))
    sites = [SimulatedClient(f"site{n}", rank, rows[n], rows[n][:0]) for n, rank in enumerate((2, 4, 4))]
    setup = Setup(Manifest.of(config, work.spec, work.base_model_digest), sites, work)
    checkpoint = initialize_federation(setup).checkpoint
    for _ in range(2):
        checkpoint = publish_next(setup, checkpoint).checkpoint
    assert checkpoint.state.round == 2
    squares = sum(np.square(each.lora_B @ each.lora_A).sum() for each in checkpoint.adapter.modules.values())
    return {"digest": digest_of(encode(checkpoint.adapter)), "norm": round(float(np.sqrt(squares)), 6)}


def arithmetic():
    """Return what decides the last bits of a result: the CPU and the numerical libraries."""
    described = Path("/proc/cpuinfo").read_text().splitlines() if Path("/proc/cpuinfo").exists() else []
    features = next((line for line in described if line.startswith(("flags", "Features"))), platform.processor())
    model = [line for line in described if line.startswith(("model", "cache size"))][:3]
    libraries = {name: version(name) for name in ("torch", "numpy", "scipy", "transformers", "peft", "trl")}
    return {"cpu": digest_of(repr((model, features, torch.backends.cpu.get_cpu_capability())).encode()), **libraries}


def stored(name):
    return json.loads((STORED / f"{name}.json").read_text())


def by_case(entries):
    return {case: entry["result"] for entry in entries for case in entry["cases"].split()}


def _protections_of(task):
    return [name for name in PROTECTIONS if (task, name) != (CUSTOM, "private")]


def written_by_init(task, protection, narrowest, per_rank, *, is_warm=False):
    labels = CASES[task].labels if task in CASES else ()
    text = f'[model]\nbase_model = "tiny"\ntask = "{task}"\nlabels = {json.dumps(labels)}\n\n[adapter]\n'
    text += 'initial = "earlier"\n' * is_warm
    return tomllib.loads(_settings(_PLACE, ModelSections(text, narrowest, per_rank), PROTECTIONS[protection]))


def _config(task, protection, spec, training):
    settings = written_by_init(task, protection, spec.largest_rank, 0)
    settings["adapter"] |= {"target_modules": ["all-linear"], "modules_to_save": ["classifier"]}
    settings["training"] |= training
    settings["rounds"] |= {"evaluate_every": 0, "num_rounds": num_rounds_of(CoordinatorConfig.model_validate(settings))}
    return CoordinatorConfig.model_validate(settings)


def _derived(manifest, plan):
    members = [Member(str(n), str(n), 4, n, 1.0, b"", b"") for n in _NUM_RECORDS]
    roster = training_roster(Attempt("", 2, 1), members, plan, 3, has_cores=bool(manifest.extra_core_rank))
    return [
        f"steps at the sites: {[plan_for_site(plan, count).muon_step for count in _NUM_RECORDS]}",
        f"divisors of the cores: {[manifest.core_steps(count) for count in _NUM_RECORDS]}",
        f"secure sum: {roster.limit}, {roster.core_limit}, {list(roster.core_divisors)}",
    ]


def _work(task, folder):
    case = CASES[task]
    model = load_model(ModelConfig(path=str(case.save(folder / "model")), device="cpu", offline=True), case.order(task))
    file = case.write(folder / "records.jsonl", range(40))
    config = DataConfig(train=str(file), test=str(file), **_COLUMNS.get(task, {}))
    preparation = model.task.prepare(model.folder, model.base, model.labels, config)
    data = load_data(config, preparation, seed=0, offline=True, task=task, labels=model.labels)
    return TorchWork(model, Examples(data.train, data.test, preparation.collator))


_QUESTIONS = {"prompt_column": "question", "response_column": "answer"}
_COLUMNS = {
    "sequence-classification": {"text_column": "note", "label_column": "mood"},
    "multi-label-classification": {"text_column": "note", "label_column": "codes"},
    "regression": {"text_column": "note", "label_column": "Price", "decimal_separator": ","},
    "causal-lm": _QUESTIONS,
    "image-text-to-text": _QUESTIONS,
    "seq2seq": {"prompt_column": "source", "response_column": "target"},
    "dpo": {"prompt_column": "question"},
}


def _changed_fields(plan):
    values = {field.name: (getattr(plan, field.name), field.default) for field in fields(plan)}
    return " ".join(f"{name}={value!r}" for name, (value, default) in values.items() if value != default)


def _lines(sections):
    return [f"[{name}] " + " ".join(f"{k}={v!r}" for k, v in sorted(keys.items())) for name, keys in sections.items()]


def _grouped(found):
    cases = defaultdict(list)
    for case, lines in found.items():
        cases[tuple(lines)].append(case)
    return [{"cases": " ".join(names), "result": list(lines)} for lines, names in cases.items()]


def _record():
    torch.set_num_threads(1)
    silence_libraries()
    set_up_logs("text", "error")
    adapters = {}
    for case in TRAINED:
        with tempfile.TemporaryDirectory() as folder:
            adapters[case] = trained_adapter(case, Path(folder))
    pins = {
        "settings": pinned_settings(),
        "plans": pinned_plans(),
        "adapters": {"arithmetic": arithmetic(), **adapters},
    }
    STORED.mkdir(exist_ok=True)
    for name, content in pins.items():
        (STORED / f"{name}.json").write_text(json.dumps(content, indent=1) + "\n")


if __name__ == "__main__":
    _record()
