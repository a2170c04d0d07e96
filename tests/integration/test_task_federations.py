"""A task from `raflora init` and `raflora worker --join` to `raflora predict` and an export under transformers."""

import asyncio
import json
import math
import socket
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest
from coordinators import serving
from exporting import printed_lines
from peft import LoraConfig, get_peft_model
from task_cases import CASES, text
from tiny_models import FOREIGN_END, FOREIGN_TEMPLATE, tiny_llama
from transformers import AutoModelForCausalLM, AutoTokenizer

from raflora import load
from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.results.origin import read_origin
from raflora.cli.run.coordinator import _export
from raflora.cli.support.roles import settings_of
from raflora.common.reports.protection import ProtectionSummary
from raflora.common.tasks import TASKS, Input, Target
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig

pytestmark = [pytest.mark.search, pytest.mark.torch]
# Other tests run whole federations of the first five tasks.
NEWER = [name for name in list(TASKS)[5:] if TASKS[name].auto_class]
EXPORT = partial(_export, Path("fed/adapter"))  # what `raflora coordinator` does with export_dir
PRIVATE = ("policy.privacy.epsilon=8", 'policy.privacy.metrics="exact"', 'policy.privacy.num_examples="exact"')


async def run(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    capsys.readouterr()
    code = await asyncio.to_thread(main, list(arguments))
    said = capsys.readouterr()
    assert code == 0, said
    return said.out


@pytest.mark.nightly
@pytest.mark.parametrize("mode", ["plain", "default"])
@pytest.mark.parametrize("task", NEWER)
async def test_a_task_needs_no_written_settings(
    task: str, mode: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    case = CASES[task]
    spec = TASKS[task]
    is_secure = mode == "default"
    model = str(case.save(tmp_path / "model"))
    with socket.create_server(("", 0)) as probe:
        flags = ["--name", "localhost", "--port", str(probe.getsockname()[1])]
    flags += [] if is_secure else ["--no-secure-aggregation"]
    labels = ["--labels", ",".join(case.labels)] if case.labels else []
    await run(capsys, "init", "fed", "--model", model, "--task", task, *labels, *flags)
    short = ("rounds.num_rounds=2", "evaluation.max_new_tokens=4", "training.batch_size=4")
    # In the plain mode, one site trains with DP-SGD and the other personalizes afterwards.
    sites = dict.fromkeys("abc", ('home="off"',)) if is_secure else {"a": (), "b": (*PRIVATE, 'home="off"')}
    # The noise differs in every run, and quantization could flip a close decision, so these sites get the exact model.
    short += () if is_secure else ("adapter.global_rank=4", 'adapter.wire_dtype="float32"')
    async with serving(
        settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=short), on_published=EXPORT
    ):
        files = []
        for place, (name, settings) in enumerate(sites.items()):
            token = (await run(capsys, "site", "add", name, "--folder", "fed")).strip()
            data = case.write(tmp_path / "data" / f"{name}.jsonl", range(16 * place, 16 * place + 16))
            joining = JoinOptions(token, data, model, rank=4, yes=True)
            files.append(await ensure_settings(joining, (*settings, f"data.test={json.dumps(str(data))}")))
            assert "not counted" not in capsys.readouterr().out
        await asyncio.gather(*(work(settings_of(WorkerConfig, file)) for file in files))
        operator = ("--identity", "fed/operator")
        last = json.loads(await run(capsys, "rounds", *operator, "--format", "json"))["rounds"][-1]
        code = printed_lines(await run(capsys, "export", "adapter", "--round=0", "--model", model, *operator))
        await run(capsys, "export", "merged", "--merged", "--round=0", "--model", model, *operator)
    assert len(last["contributions"]) == len(sites)
    for name in ("adapter_model.safetensors", "adapter_config.json"):
        assert (tmp_path / "fed/adapter" / name).read_bytes() == (tmp_path / "adapter" / name).read_bytes()
    protection = ProtectionSummary(True, 3, 3, 0) if is_secure else ProtectionSummary(False, 0, 2, 1, 8.0, ANY)
    assert read_origin(Path("adapter")).protection == read_origin(Path("fed/adapter")).protection == protection
    assert f"| Secure aggregation | {'yes' if is_secure else 'no'}" in (tmp_path / "adapter/README.md").read_text()
    assert (tmp_path / "a/home/adapter_config.json").is_file() != is_secure
    assert ("offers head statistics" in (tmp_path / "a/egress.jsonl").read_text()) == spec.has_head

    everything = str(case.write(tmp_path / "data/all.jsonl", range(16 * len(sites))))
    options = ("--out", "out.jsonl", "--max-new-tokens", "4", "--format", "json")
    options += ("--config", "a.toml") if spec.target is Target.CLASS or spec.is_language_model else ()
    options += ("--set", "data.text_column=note") if "note" in case.record(0, tmp_path) else ()
    for folder in ("adapter", "merged"):
        report = json.loads(await run(capsys, "predict", folder, everything, "--overwrite", *options))["report"]
        for name in {"accuracy", "f1", "r2", "rmse", "rouge_l", "wer"} & last["federated_metrics"].keys():
            found = report["metrics"][name]["value"]
            expected = last["federated_metrics"][name]
            tolerance = 0.1 if is_secure else 1e-3
            assert found == pytest.approx(expected, rel=tolerance, abs=0 if name == "rmse" else tolerance), name

    stock: dict[str, Any] = {}
    exec("\n".join(code).replace("'model'", repr(model)), stock)  # noqa: S102
    if spec.target is Target.NUMBER and spec.input is Input.TEXT:
        first = json.loads((tmp_path / "out.jsonl").read_text().splitlines()[0])
        logit = stock["model"](**stock["encode"](first["note"])).logits.item()
        assert logit == pytest.approx(first["prediction"], rel=1e-5)


async def test_dpo_follows_the_initial_adapter_as_its_reference_and_its_chat_template(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    model = str(tiny_llama(tmp_path / "model", chat_template=False))
    lora = LoraConfig(r=4, lora_alpha=64, target_modules="all-linear", init_lora_weights=False)
    get_peft_model(AutoModelForCausalLM.from_pretrained(model), lora).save_pretrained("sft")
    AutoTokenizer.from_pretrained(model, chat_template=FOREIGN_TEMPLATE).save_pretrained("sft")
    with socket.create_server(("", 0)) as probe:
        flags = ["--name", "localhost", "--port", str(probe.getsockname()[1])]
    await run(capsys, "init", "fed", "--from-adapter", "sft", "--task", "dpo", *flags, "--no-secure-aggregation")
    short = ("rounds.num_rounds=2", "rounds.min_clients=1", "rounds.quorum=1", "training.learning_rate=3e-3")
    async with serving(
        settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=short), on_published=EXPORT
    ):
        token = (await run(capsys, "site", "add", "a", "--folder", "fed")).strip()
        data = CASES["dpo"].write(tmp_path / "data/a.jsonl", range(16))
        file = await ensure_settings(JoinOptions(token, data, model, rank=2, yes=True), (f"data.test='{data}'",))
        await work(settings_of(WorkerConfig, file))
        operator = ("--identity", "fed/operator")
        rounds = json.loads(await run(capsys, "rounds", *operator, "--format", "json"))
        code = printed_lines(await run(capsys, "export", "adapter", "--round=0", "--model", model, *operator))
        await run(capsys, "export", "merged", "--merged", "--round=0", "--model", model, *operator)
    assert rounds["initial_round"]["federated_metrics"]["eval_loss"] == pytest.approx(math.log(2), abs=1e-4)
    assert rounds["rounds"][-1]["federated_metrics"]["eval_loss"] < math.log(2) - 1e-3

    for folder in ("adapter", "merged", "fed/adapter", "a/home"):
        assert (tmp_path / folder / "chat_template.jinja").read_text() == FOREIGN_TEMPLATE
    assert FOREIGN_END in read_origin(Path("merged")).answer_ends
    stock: dict[str, Any] = {}
    exec("\n".join(code), stock)  # noqa: S102
    prompt = stock["encode"]("How many?")
    tokens = stock["model"].generate(**prompt, max_new_tokens=4)[0, prompt["input_ids"].shape[1] :]
    for export in (load("adapter", model=model, max_new_tokens=4), load("merged", max_new_tokens=4)):
        assert export.predict("How many?").text == stock["tokenizer"].decode(tokens, skip_special_tokens=True)


@pytest.mark.parametrize(("num_tenths", "kept"), [(5, "together"), (10, "home")])
async def test_a_regression_site_with_a_part_of_the_range_keeps_the_global_adapter(
    num_tenths: int, kept: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    model = str(CASES["regression"].save(tmp_path / "model"))
    with socket.create_server(("", 0)) as probe:
        flags = ["--name", "localhost", "--port", str(probe.getsockname()[1]), "--no-secure-aggregation"]
    await run(capsys, "init", "fed", "--model", model, "--task", "regression", "--labels", "days=0..10", *flags)
    data = tmp_path / "a.csv"
    for file, numbers in ((data, range(40)), (tmp_path / "test.csv", range(40, 80))):
        file.write_text("text,days\n" + "".join(f"{text(n)},{n % num_tenths}\n" for n in numbers))
    short = ("rounds.num_rounds=1", "rounds.min_clients=1", "rounds.quorum=1", "training.local_steps=2")
    async with serving(settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=short)):
        token = (await run(capsys, "site", "add", "a", "--folder", "fed")).strip()
        file = await ensure_settings(JoinOptions(token, data, model, rank=4, yes=True), ["data.test=test.csv"])
        await work(settings_of(WorkerConfig, file))
    gain = json.loads((tmp_path / "a/home/gain.json").read_text())
    is_explained = "a quarter of the target's range" in gain["sentence"]
    assert (gain["kept"], is_explained) == (kept, kept == "together")
