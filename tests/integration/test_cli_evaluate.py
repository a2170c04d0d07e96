"""`raflora evaluate`: the real lm-eval runs local tasks on a tiny model with a PEFT adapter."""

import importlib.util
import json
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import torch
from origins import ORIGIN
from safetensors.torch import load_file, save_file
from tiny_models import LLAMA_ORDER, random_adapter, tiny_llama
from transformers import AutoModelForCausalLM, BitsAndBytesConfig

from raflora.cli.main import main
from raflora.common.lora.adapter import Adapter, initial_adapter
from raflora.worker.adapter_files.model_record import RECORD_FILE, write_origin
from raflora.worker.adapter_files.peft_format import CONFIG_FILE, WEIGHTS_FILE, write_peft_folder
from raflora.worker.config import ModelConfig
from raflora.worker.trainer.measuring.benchmarks import Benchmark, _model_of
from raflora.worker.trainer.measuring.generation import PromptedAnswer, log_likelihoods
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model, write_adapter
from raflora.worker.trainer.model.merge import MergeRequest, merge
from raflora.worker.trainer.tasks.task import tokenizer_in

pytestmark = [pytest.mark.search, pytest.mark.torch, pytest.mark.timeout(600)]

SCALING = 0.5
ROWS = [{"question": f"Ada has {n} apples.", "answer": f" {n + 1} books", "choices": ["a", "b"]} for n in range(6)]
_TASK = """
task: {name}
dataset_path: json
dataset_kwargs:
  data_files: {{test: {file}}}
test_split: test
doc_to_text: "{{{{question}}}}"
target_delimiter: ""
"""
_LIKELIHOOD = """
output_type: loglikelihood
doc_to_target: "{{answer}}"
metric_list:
  - {metric: perplexity, aggregation: mean, higher_is_better: true}
"""
_GENERATION = """
output_type: generate_until
doc_to_target: "{{answer}}"
generation_kwargs: {until: ["\\n"], max_gen_toks: 4, do_sample: false}
metric_list:
  - {metric: exact_match, aggregation: mean, higher_is_better: true}
"""
# Runs several commands in one subprocess, so that lm-eval and torch are imported once.
_DRIVER = """
import contextlib, io, json, sys
from raflora.worker.adapter_files.model_record import RECORD_FILE
from raflora.worker.adapter_files.model_record import write_origin
from raflora.cli.main import main
told = []
for arguments in json.loads(sys.argv[1]):
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        code = main(arguments)
    told.append([code, out.getvalue(), err.getvalue()])
sys.__stdout__.write(json.dumps(told))
"""


@dataclass(frozen=True)
class Site:
    folder: Path
    model: AdaptedModel
    adapter: Adapter

    def command(
        self, *more: str, folder: str = "adapter", tasks: str = "tiny_likelihood", device: str = "cpu"
    ) -> list[str]:
        own = str(self.folder / "tasks")
        fixed = ["--include-path", own, "--device", device, "--offline", "--dtype", "float32"]
        return ["evaluate", str(self.folder / folder), "--tasks", tasks, *fixed, *more]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Site:
    folder = tmp_path_factory.mktemp("evaluate")
    tiny_llama(folder / "base")
    model = load_model(ModelConfig(path=str(folder / "base"), device="cpu", offline=True), LLAMA_ORDER)
    adapter = random_adapter(model.spec, 4)
    write_peft_folder(
        folder / "adapter", adapter, scaling=SCALING, base_model="tiny", task="causal-lm", modules_to_save=[]
    )
    base = ModelConfig(path=str(folder / "base"), device="cpu", offline=True)
    write_origin(
        folder / "adapter",
        replace(ORIGIN, base_model=base.path, base_model_digest=model.base_model_digest, task="causal-lm"),
    )
    (folder / "merged").mkdir()
    merge(MergeRequest(base, folder / "adapter", model.base_model_digest, "causal-lm", (), ()), folder / "merged")
    other_weights(folder / "base", folder / "other")
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    (folder / "tasks").mkdir()
    for name, rest in (("tiny_likelihood", _LIKELIHOOD), ("tiny_generation", _GENERATION)):
        text = _TASK.format(name=name, file=folder / "rows.jsonl") + rest
        (folder / "tasks" / f"{name}.yaml").write_text(text)
    far_away = _TASK.format(name="far_away", file="test.jsonl").replace("dataset_path: json", "dataset_path: a/b")
    (folder / "tasks" / "far_away.yaml").write_text(far_away + _GENERATION)
    return Site(folder, model, adapter)


def other_weights(base: Path, into: Path) -> None:
    """Write a model with the same shapes but other weights, on which PEFT would silently load the adapter."""
    shutil.copytree(base, into)
    weights = load_file(into / "model.safetensors")
    save_file({name: torch.flip(one, [0]) for name, one in weights.items()}, into / "model.safetensors")


@pytest.fixture(scope="module")
def told(site: Site) -> dict[str, tuple[int, str, str]]:
    """Exit code, standard output and standard error of each command."""
    commands = {
        "json": site.command(
            *("--model", str(site.folder / "base"), "--format", "json", "--limit", "4"),
            *("--out", str(site.folder / "made" / "scores.json")),
            tasks="tiny_likelihood,tiny_generation",
        ),
        "table": site.command("--batch-size", "3"),
        "merged": site.command("--format", "json", folder="merged"),
        "other": site.command("--model", str(site.folder / "other")),
        "device": site.command(device="cuda:7"),
        "download": site.command(tasks="far_away"),
    }
    return dict(zip(commands, run(site, *commands.values()), strict=True))


def run(site: Site, *commands: list[str]) -> list[tuple[int, str, str]]:
    environment = {
        **os.environ,
        "OMP_NUM_THREADS": "1",
        "HF_HOME": str(site.folder / "cache"),
        "PYTHONPATH": os.pathsep.join(sys.path),
    }
    done = subprocess.run(
        [sys.executable, "-c", _DRIVER, json.dumps(commands)],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=550,
    )
    assert done.returncode == 0, done.stderr
    return [(code, out, err) for code, out, err in json.loads(done.stdout)]


def likelihood_of(site: Site, adapter: Adapter, count: int) -> float:
    """Return the mean log-likelihood of the same answers under the worker's model."""
    write_adapter(site.model, adapter, scaling=SCALING)
    tokenizer = tokenizer_in(site.folder / "base")
    given = []
    for row in ROWS[:count]:
        prompt = tokenizer(row["question"])["input_ids"]
        whole = tokenizer(f"{row['question']}{row['answer']}")["input_ids"]
        given.append(PromptedAnswer(prompt, whole[len(prompt) :]))
    found = log_likelihoods(site.model, given, batch=2, report=lambda *_: None)
    return sum(found) / count


@pytest.mark.nightly
def test_the_scores_are_those_of_the_base_model_with_the_adapter(
    site: Site, told: dict[str, tuple[int, str, str]]
) -> None:
    code, out, err = told["json"]
    assert code == 0, err
    report: dict[str, Any] = json.loads(out)
    assert report == json.loads((site.folder / "made" / "scores.json").read_text())
    likelihood, generation = report["scores"]
    assert (likelihood["task"], likelihood["metric"], likelihood["num_examples"]) == (
        "tiny_likelihood",
        "perplexity",
        4,
    )
    expected = likelihood_of(site, site.adapter, 4)
    assert likelihood["value"] == pytest.approx(expected, rel=1e-3)
    without = likelihood_of(site, initial_adapter(site.model.spec, 4, seed=1), 4)
    assert abs(without - expected) > 0.1, "the adapter must change the score"
    assert likelihood["base_value"] == pytest.approx(without, rel=1e-3)
    assert (generation["metric"], generation["filter"], generation["num_fewshot"]) == ("exact_match", "none", 0)
    assert 0.0 <= generation["value"] <= 1.0
    assert (report["limit"], report["base_model"]) == (4, str(site.folder / "base"))
    assert report["base_model_digest"] == site.model.base_model_digest


def test_another_model_of_the_same_shape_is_refused(site: Site, told: dict[str, tuple[int, str, str]]) -> None:
    code, out, err = told["other"]
    assert (code, out) == (2, "")
    assert f"--model {site.folder / 'other'}: its weights have the digest" in err
    assert f"was trained on {site.model.base_model_digest}; specify exactly that model" in err


def test_a_merged_model_needs_no_base(site: Site, told: dict[str, tuple[int, str, str]]) -> None:
    code, out, err = told["merged"]
    assert code == 0, err
    report = json.loads(out)
    assert report["base_model"] is None
    assert report["scores"][0]["base_value"] is None
    assert report["scores"][0]["value"] == pytest.approx(likelihood_of(site, site.adapter, 6), rel=1e-3)


def test_the_default_is_a_table_for_the_recorded_base_model(site: Site, told: dict[str, tuple[int, str, str]]) -> None:
    code, out, err = told["table"]
    assert code == 0, err
    line = next(line for line in out.splitlines() if "tiny_likelihood" in line)
    value, few_shot, examples = (line.split("│")[number].strip() for number in (4, 6, 7))
    assert float(value) == pytest.approx(likelihood_of(site, site.adapter, 6), rel=1e-3)
    assert (few_shot, examples) == ("0", "6")
    without = likelihood_of(site, initial_adapter(site.model.spec, 4, seed=1), 6)
    assert float(line.split("│")[8]) == pytest.approx(without, rel=1e-3)


def test_a_missing_device_is_refused(told: dict[str, tuple[int, str, str]]) -> None:
    code, _, err = told["device"]
    assert code == 2
    assert "--device cuda:7: torch sees 0 GPU(s) here" in err


def test_an_evaluation_on_the_cpu_leaves_a_gpu_alone(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    base = site.folder / "base"
    assert _model_of(Benchmark(site.folder / "adapter", str(base), ("any",)), base, "cpu").device.type == "cpu"


@pytest.mark.skipif(importlib.util.find_spec("bitsandbytes") is None, reason="needs the extra quantized")
def test_a_quantized_model_keeps_its_precision(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.ops.mkldnn, "_is_mkldnn_bf16_supported", lambda: False)
    folder = tiny_llama(tmp_path / "base")
    bits = BitsAndBytesConfig(load_in_4bit=True)  # type: ignore[no-untyped-call]
    AutoModelForCausalLM.from_pretrained(folder, quantization_config=bits, device_map="cpu").save_pretrained(folder)
    assert _model_of(Benchmark(folder, "", ("any",)), folder, "cpu").model.is_quantized


@pytest.mark.nightly
@pytest.mark.search  # lm-eval reads the descriptions of all its tasks
def test_a_mistyped_task_lists_similar_names(site: Site) -> None:
    ((code, out, err),) = run(site, site.command(tasks="tiny_likelihod"))
    assert (code, out) == (2, "")
    assert "--tasks tiny_likelihod: unknown lm-eval task; similar names: tiny_likelihood" in err


def test_a_task_that_needs_a_download_says_so_offline(told: dict[str, tuple[int, str, str]]) -> None:
    code, _, err = told["download"]
    assert code == 1
    assert "--tasks far_away: with --offline its dataset must be on this machine: run once without --offline" in err


def test_a_folder_that_is_not_an_adapter_names_the_missing_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "adapter_config.json").write_text("{}")
    command = ["evaluate", str(tmp_path), "--model", "base", "--tasks", "gsm8k"]
    assert main(command) == 2
    assert f"{tmp_path}: neither an adapter ({WEIGHTS_FILE} missing) nor a merged model" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("changes", "flags", "sentence"),
    [
        ({"base_model": "/far/away"}, (), "was trained on '/far/away', which is neither a local folder nor a Hub ID"),
        (
            {"task": "image-classification"},
            (),
            "its task is 'image-classification', but lm-eval only evaluates language",
        ),
        (None, (), f"has no {RECORD_FILE} that names the base model; pass --model BASE"),
        ({"merged": True}, ("--model", "base"), "omit --model and --revision"),
    ],
)
def test_a_record_without_a_usable_base_model_is_reported(
    changes: dict[str, Any] | None,
    flags: tuple[str, ...],
    sentence: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    fields = {"task": "causal-lm", **(changes or {})}
    names = ["config.json"] if fields.pop("merged", False) else [CONFIG_FILE, WEIGHTS_FILE]
    for name in names:
        (tmp_path / name).touch()
    if changes is not None:
        write_origin(tmp_path, replace(ORIGIN, **fields))
    assert main(["evaluate", str(tmp_path), "--tasks", "gsm8k", *flags]) == 2
    assert sentence in capsys.readouterr().err


def test_a_missing_extra_is_one_sentence(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    found = importlib.util.find_spec
    monkeypatch.setattr(
        "raflora.cli.results.evaluate.find_spec", lambda name: None if name == "lm_eval" else found(name)
    )
    assert main(site.command()) == 1
    told = capsys.readouterr()
    assert told.err == '`raflora evaluate` needs lm-eval; install it with: pip install "raflora[evaluation]"\n'
    assert told.out == ""


@pytest.mark.parametrize(
    ("more", "sentence"),
    [
        (["--tasks", ","], "--tasks: specify at least one lm-eval task, such as gsm8k"),
        (["--tasks", "gsm8k", "--include-path", "nowhere"], "--include-path nowhere: is not a folder"),
        (["--tasks", "gsm8k", "--limit", "0"], "--limit"),
    ],
)
def test_a_wrong_command_line_says_what_is_expected(
    more: list[str], sentence: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["evaluate", "adapter", "--model", "base", *more]) == 2
    assert sentence in capsys.readouterr().err
