"""Warm starts from adapters that stock PEFT wrote and from an earlier federation's export."""

import hashlib
import json
import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from coordinators import BASE_MODEL, SPEC, clients_of, config_of, observing, serving
from masking_sites import stored
from peft import LoraConfig, PeftModel, get_peft_model
from tiny_models import MOODS, WORDS, random_adapter, save_distilbert
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from raflora.cli.main import main
from raflora.cli.results.origin import read_origin
from raflora.cli.setup.initial_adapter import _spec_of, read_initial_adapter
from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import Adapter, MixedRankAdapter
from raflora.common.lora.core_matrix import as_lora, initial_cores
from raflora.common.settings import load_settings
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.global_adapter.warm_start import GivenAdapter, warm_adapter
from raflora.coordinator.manifest import Manifest
from raflora.worker.adapter_files.peft_format import WEIGHTS_FILE, write_peft_folder
from raflora.worker.agent.guard import policy
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy

TOKENS = torch.tensor([[3, 4, 5, 6, 7], [8, 9, 2, 3, 3]])
LABELS = ",".join(MOODS)


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_distilbert(tmp_path_factory.mktemp("models") / "tiny-distilbert", dropout=0.0, layers=2)


def model_of(base: Path, classes: int = 3):
    return AutoModelForSequenceClassification.from_pretrained(base, num_labels=classes, ignore_mismatched_sizes=True)


def stock_adapter(base: Path, folder: Path, **options) -> Path:
    """Save an adapter with a head, all of whose values are random."""
    torch.manual_seed(0)
    options = {"r": 4, "lora_alpha": 8, "target_modules": ["q_lin", "lin1"], **options}
    model = get_peft_model(model_of(base), LoraConfig(task_type="SEQ_CLS", **options))
    for parameter in model.parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.3)
    model.save_pretrained(folder)
    return folder


def logits_of(base: Path, folder: Path, classes: int = 3) -> np.ndarray:
    with torch.no_grad():
        return PeftModel.from_pretrained(model_of(base, classes), folder).eval()(input_ids=TOKENS).logits.numpy()


def initial_folder(tmp_path: Path, base: Path, adapter: Path, labels: str = LABELS) -> Path:
    """Run `init`, build the initial adapter as a coordinator with those settings does, and write it for stock PEFT."""
    assert main(["init", str(tmp_path / "fed"), "--from-adapter", str(adapter), "--labels", labels]) == 0
    config = load_settings(CoordinatorConfig, tmp_path / "fed" / "federation.toml")
    assert config.adapter.head == "trained"
    assert (config.training.learning_rate, config.recovery.usual_learning_rate) == (3e-4, 1e-3)
    manifest = Manifest.of(config, _spec_of(config, str(base)), BASE_MODEL)
    start = warm_adapter(read_initial_adapter(adapter), manifest)[0]
    saved = config.adapter.modules_to_save
    write_peft_folder(tmp_path / "0", start, scaling=1.0, base_model="", task=config.model.task, modules_to_save=saved)
    return tmp_path / "0"


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"use_rslora": True},
        {"r": 24},  # wider than the layers, so that nothing is lost
        {"rank_pattern": {"lin1": 2}, "alpha_pattern": {"q_lin": 3}, "layers_to_transform": [1]},
    ],
)
def test_the_initial_adapter_computes_what_stock_peft_does(tmp_path: Path, base: Path, options: dict) -> None:
    adapter = stock_adapter(base, tmp_path / "stock", **options)
    found = logits_of(base, initial_folder(tmp_path, base, adapter))
    np.testing.assert_allclose(found, logits_of(base, adapter), atol=1e-4)


def test_added_classes_leave_the_old_logits_and_the_predictions_as_they_are(tmp_path: Path, base: Path, capsys) -> None:
    adapter = stock_adapter(base, tmp_path / "stock")
    found = logits_of(base, initial_folder(tmp_path, base, adapter, f"{LABELS},angry"), classes=4)
    np.testing.assert_allclose(found[:, :3], logits_of(base, adapter), atol=1e-4)
    assert (found.argmax(axis=1) < 3).all()
    assert "of rank 4, with its head and 1 new class" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("changed", "words", "message"),
    [
        ({"use_dora": True}, [], "trained with DoRA"),
        ({"init_lora_weights": "pissa_niter_4"}, [], "trained with PiSSA"),
        ({"peft_type": "IA3"}, [], "only LORA adapters can start a federation"),
        ({"rank_pattern": 3}, [], "not a valid LoraConfig"),
        ({}, ["--model", "someone/other-bert"], "an adapter for the base model .*tiny-distilbert.*other-bert"),
        ({}, ["--model", "WIDER"], r"q_lin is \(16, 16\), but .* the adapter is for another base model"),
        ({}, ["--labels", "no,yes"], "its head has 3 classes"),
        ({}, ["--method", "core"], "the method core has fixed bases"),
        ({}, ["--target-modules", "q_lin"], "a warm start adapts the layers of"),
    ],
)
def test_an_unfit_adapter_is_refused_by_name_and_nothing_is_written(
    tmp_path: Path, base: Path, capsys, *, changed: dict, words: list[str], message: str
) -> None:
    file = stock_adapter(base, tmp_path / "stock") / "adapter_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | changed))
    words = [str(save_distilbert(tmp_path / base.name, layers=2, width=32)) if w == "WIDER" else w for w in words]
    labels = [] if "--labels" in words else ["--labels", LABELS]
    assert main(["init", str(tmp_path / "fed"), "--from-adapter", str(file.parent), *labels, *words]) == 2
    assert re.search(message, capsys.readouterr().err)
    assert not (tmp_path / "fed").exists()


def given_of(adapter: Adapter, **more) -> GivenAdapter:
    return GivenAdapter("start", MixedRankAdapter(adapter.modules, adapter.tensors), "a" * 64, **more)


def test_a_truncation_keeps_the_strongest_directions_and_reports_the_rest(tmp_path: Path) -> None:
    given = random_adapter(SPEC, 6)
    manifest = Manifest.of(config_of(tmp_path, adapter__global_rank=2), SPEC, BASE_MODEL)
    start, described = warm_adapter(given_of(given), manifest)
    energies = np.zeros(2)
    for name, factors in given.modules.items():
        left, values, right = np.linalg.svd(factors.lora_B @ factors.lora_A)
        found = start.modules[name]
        np.testing.assert_allclose(found.lora_B @ found.lora_A, left[:, :2] * values[:2] @ right[:2], atol=1e-5)
        energies += np.sum(values[2:] ** 2), np.sum(values**2)
    assert described.energy_lost == pytest.approx(energies[0] / energies[1], abs=1e-5)
    assert "% is lost by truncation" in described.sentence


def test_known_classes_are_matched_by_name(tmp_path: Path) -> None:
    given = random_adapter(SPEC, 2)
    manifest = Manifest.of(config_of(tmp_path), SPEC, BASE_MODEL)  # no, yes, perhaps
    start, described = warm_adapter(given_of(given, labels=("yes", "never", "no")), manifest)
    np.testing.assert_array_equal(start.tensors["classifier.weight"][:2], given.tensors["classifier.weight"][[2, 0]])
    assert described.added_labels == ("perhaps",)


def test_a_core_federation_starts_from_the_export_of_another(tmp_path: Path) -> None:
    manifest = Manifest.of(config_of(tmp_path, aggregation__method="core", adapter__lora_alpha=2.0), SPEC, BASE_MODEL)
    noise = np.random.default_rng(0)
    cores = Adapter({}, {n: noise.normal(size=t.shape) for n, t in initial_cores(SPEC, 8, 0).tensors.items()})
    start, _ = warm_adapter(given_of(as_lora(cores, SPEC, scaling=2.0)), manifest)
    for name, tensor in cores.tensors.items():
        np.testing.assert_allclose(start.tensors[name], tensor, atol=1e-4)


async def test_the_digest_is_published_and_pinned_and_the_folder_is_needed_only_once(tmp_path: Path) -> None:
    folder = tmp_path / "start"
    task = "sequence-classification"
    write_peft_folder(
        folder, random_adapter(SPEC, 4), scaling=1.0, base_model="tiny", task=task, modules_to_save=["classifier"]
    )
    digest = hashlib.sha256((folder / WEIGHTS_FILE).read_bytes()).hexdigest()
    with pytest.raises(ConfigError, match="initial_digest: aaaa"):
        async with serving(config_of(tmp_path, adapter__initial=folder, adapter__initial_digest="a" * 64)):
            pass
    config = config_of(tmp_path, adapter__initial=folder, adapter__initial_digest=digest)
    async with serving(config) as address, clients_of(address, {"ada": 2, "bob": 4, "cem": 8}) as (ada, *_):
        handshake = await ada.rpc.handshake()
        first = await ada.fetch_task()
    policy.check_handshake(SitePolicy(allowed_initial_adapters=(digest,)), handshake)
    with pytest.raises(PolicyRefused, match=f"a warm start from adapter '{digest}'"):
        policy.check_handshake(SitePolicy(allowed_initial_adapters=()), handshake)
    pinned = SitePolicy(privacy=PrivacyPolicy(epsilon=3.0), allowed_manifests=(first.manifest_digest,))
    sizes = {"max_rank": 2, "num_examples": 20, "num_test_examples": 20}
    policy.check_task(pinned, first, **sizes)
    with pytest.raises(PolicyRefused, match="other steps or another batch size"):
        policy.check_task(pinned, replace(first, steps_changed=True), **sizes)
    (folder / WEIGHTS_FILE).unlink()
    async with serving(config) as address, observing(address) as observer:
        status = await observer.see()
        (header, _) = await observer.fetch()
    assert (status.warm_start.digest, header.round) == (digest, 0)
    assert status.manifest_digest != Manifest.of(config, SPEC, BASE_MODEL).digest


def run_local(folder: Path, base: Path, records: list[dict[str, str]], capsys) -> dict:
    """Run the settings that `init` wrote with two real workers, export the result, and return the journal's round 0."""
    file = folder / "federation.toml"
    file.write_text(re.sub(r"\[server\.identity\].*?\n\n", "", file.read_text(), flags=re.DOTALL))
    (folder / "data.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    for name, rank in (("ada", 2), ("bob", 16)):
        (folder / f"{name}.toml").write_text(
            f'name = "{name}"\nrank = {rank}\nstate_dir = "{folder / name}"\nhome = "off"\n[model]\npath = "{base}"\n'
            f'[data]\ntrain = "{folder / "data.jsonl"}"\ntest = "{folder / "data.jsonl"}"\n'
        )
    words = ["local", file, folder / "ada.toml", folder / "bob.toml", "--logs", folder / "logs", "--export-to"]
    words += [folder / "export", "--set", "rounds.num_rounds=2", "--set", "adapter.wire_dtype=float32"]
    assert main([str(word) for word in words]) == 0, capsys.readouterr()
    initial = stored(load_settings(CoordinatorConfig, file)).initial
    return {name: result.metrics for name, _, result in initial.evaluations}


def loss_of(base: Path, folder: Path, records: list[dict[str, str]]) -> float:
    batch = AutoTokenizer.from_pretrained(base)([record["text"] for record in records], return_tensors="pt")
    labels = torch.tensor([MOODS.index(record["label"]) for record in records])
    with torch.no_grad():
        model = PeftModel.from_pretrained(model_of(base), folder).eval()
        return float(model(input_ids=batch["input_ids"], labels=labels).loss)


@pytest.mark.search
@pytest.mark.timeout(600)
def test_round_zero_equals_stock_peft_in_a_first_and_in_a_second_federation(tmp_path: Path, base: Path, capsys) -> None:
    drawn = np.random.default_rng(0).choice(WORDS, (48, 4))
    records = [{"text": " ".join(words), "label": MOODS[WORDS.index(words[0]) % 3]} for words in drawn]
    adapter = stock_adapter(base, tmp_path / "stock", use_rslora=True)
    labels = ["--labels", LABELS]
    for folder in (tmp_path / "first", tmp_path / "second"):
        subject = "--from-adapter", str(adapter), "--model", str(base), *labels
        assert main(["init", str(folder), *subject, "--no-secure-aggregation"]) == 0
        round_zero = run_local(folder, base, records, capsys)
        assert round_zero["bob"]["eval_loss"] == pytest.approx(loss_of(base, adapter, records), rel=1e-3)
        digest = hashlib.sha256((adapter / WEIGHTS_FILE).read_bytes()).hexdigest()
        assert read_origin(folder / "export").initial_adapter_digest == digest
        adapter = folder / "export"
        labels = []  # the export names its labels
