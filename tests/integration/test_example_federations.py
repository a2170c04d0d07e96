"""Run the tiny variants of the examples end to end, as a new user would, and load their adapters with stock PEFT."""

import json
import math
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tiny_models import save_distilbert

pytestmark = [pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(400)]

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "examples"
SITES = 5


def run(*command: str, cwd: Path) -> str:
    done = subprocess.run([sys.executable, *command], cwd=cwd, capture_output=True, text=True, timeout=350, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def federate(folder: Path, example: str, *options: str) -> str:
    """Prepare the example, run the `raflora local` command that the preparation prints, and return its output."""
    told = run(str(EXAMPLES / example / "prepare.py"), "fed", "--tiny", *options, cwd=folder)
    command = next(line for line in told.splitlines() if line.strip().startswith("raflora local")).split()
    words = [str(p) for word in command[1:] for p in (sorted(folder.glob(word)) if "*" in word else [word])]
    return run("-m", "raflora.cli.main", *words, cwd=folder)


def loss_of(logs: Path, event: str, key: str) -> list[float]:
    lines = (line for log in sorted(logs.glob("site-1.log")) for line in log.read_text().splitlines())
    return [
        float(found[1]) for line in lines if f"] {event} " in line and (found := re.search(rf"{key}=([\d.]+)", line))
    ]


@pytest.mark.nightly
def test_gsm8k_with_a_tiny_llama(tmp_path: Path) -> None:
    screen = federate(tmp_path, "gsm8k-llama")
    assert len(re.findall(r"^round \d/3  5/5 workers  exact match", screen, re.MULTILINE)) == 3
    losses = loss_of(tmp_path / "fed" / "logs", "evaluated", "eval_loss")
    assert len(losses) == 3
    # The base model has seen no answers. A uniform guess over its tokens would have a loss of ln 512.
    assert losses[-1] < losses[0] < math.log(512)
    assert losses[-1] < losses[0] - 0.1
    assert answers_of(tmp_path / "fed")


def answers_of(folder: Path) -> bool:
    """Load the model and adapter with stock transformers and PEFT, and return whether the adapter lowers the loss."""
    import torch  # noqa: PLC0415
    from peft import PeftModel  # noqa: PLC0415
    from transformers import AutoModelForCausalLM, AutoTokenizer  # noqa: PLC0415

    tokenizer = AutoTokenizer.from_pretrained(folder / "model")
    model = AutoModelForCausalLM.from_pretrained(folder / "model")
    record = json.loads((folder / "test.jsonl").read_text().splitlines()[0])
    asked = tokenizer(f"Question: {record['question']}\nAnswer: ", return_tensors="pt").input_ids
    answer = tokenizer(record["answer"], return_tensors="pt").input_ids
    both = torch.cat([asked, answer], dim=1)
    wanted = both.clone()
    wanted[:, : asked.shape[1]] = -100
    with torch.no_grad():
        before = model(input_ids=both, labels=wanted).loss
        after = PeftModel.from_pretrained(model, folder / "adapter")(input_ids=both, labels=wanted).loss
    return bool(after < before - 1.0)


@pytest.mark.nightly
def test_cifar100_with_a_tiny_vit(tmp_path: Path) -> None:
    screen = federate(tmp_path, "vit-cifar100")
    accuracies = [float(found) for found in re.findall(r"accuracy ([\d.]+) %", screen)]
    assert len(accuracies) >= 5  # it may stop early: patience 4
    assert accuracies[-1] > 40  # there are ten roughly balanced classes
    names = json.loads((tmp_path / "fed" / "adapter" / "adapter_config.json").read_text())
    assert names["modules_to_save"] == ["classifier"]


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="no systemd here")
@pytest.mark.parametrize(("role", "settings"), [("worker", "worker.toml"), ("coordinator", "federation.toml")])
def test_the_edge_services_are_units_that_systemd_understands(role: str, settings: str, tmp_path: Path) -> None:
    text = (EXAMPLES / "edge" / f"raflora-{role}.service").read_text(encoding="utf-8")
    # Neither the program nor its user is on this machine.
    here = (
        text.replace("/opt/raflora/bin/raflora", sys.executable)
        .replace("User=raflora\n", "")
        .replace("Group=raflora\n", "")
    )
    unit = tmp_path / f"raflora-{role}.service"
    unit.write_text(here, encoding="utf-8")
    done = subprocess.run(
        ["systemd-analyze", "verify", str(unit)], capture_output=True, text=True, check=False, timeout=60
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert f"/etc/raflora/{settings}" in text


@pytest.mark.nightly
@pytest.mark.parametrize("task", ["entities", "texts"])
def test_a_pretrained_model_at_five_sites(task: str, tmp_path: Path) -> None:
    """Run the whole script with a tiny model instead of the Hub model, and with very short texts."""
    save_distilbert(tmp_path / "model", layers=6, width=64)  # rank 64 must fit
    texts = [("good film", "praise"), ("bad book", "blame")]
    records = [
        {
            "text": f"a {text} {number}",
            "intent": intent,
            "slots": {"thing": text[-4:]},
            "entities": [{"start": len(text) - 2, "end": len(text) + 2, "label": "thing"}],
        }
        for number, (text, intent) in enumerate(texts * 200)
    ]
    (tmp_path / "snips").mkdir()
    for part in ("train", "test"):
        lines = (json.dumps(record) + "\n" for record in records)
        (tmp_path / "snips" / f"{part}.jsonl").write_text("".join(lines), encoding="utf-8")
    script = EXAMPLES / "pretrained" / "run.py"
    words = [task, "--data", str(tmp_path), "--out", "fed", "--rounds", "2", "--model", str(tmp_path / "model")]
    screen = run(str(script), *words, cwd=tmp_path)
    assert screen.count("  after   ") == 5
    assert (tmp_path / "fed" / "result.png").stat().st_size > 10_000
    assert (tmp_path / "fed" / "adapter" / "adapter_config.json").is_file()


@pytest.mark.parametrize(("task", "file"), [("pictures", "cifar10/images.zip"), ("json", "snips/train.jsonl")])
def test_an_example_without_its_data_explains_how_to_create_it(task: str, file: str, tmp_path: Path) -> None:
    command = [sys.executable, str(EXAMPLES / "pretrained" / "run.py"), task, "--data", str(tmp_path)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 2
    assert f"{tmp_path / file} does not exist; see docs/how-to/datasets.md for how to create it" in done.stderr
    assert not list(tmp_path.iterdir())
