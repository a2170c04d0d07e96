"""The tutorials and the README's quickstart, run as written with the pretrained models."""

import html
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from gguf_servers import free_port
from huggingface_hub import constants, try_to_load_from_cache

pytestmark = [pytest.mark.torch, pytest.mark.nightly, pytest.mark.timeout(2700)]

ROOT = Path(__file__).resolve().parents[2]
MODEL = "distilbert/distilbert-base-uncased"


@pytest.fixture(autouse=True)
def _model_is_available():
    if constants.HF_HUB_OFFLINE and not try_to_load_from_cache(MODEL, "model.safetensors"):
        pytest.skip(f"HF_HUB_OFFLINE is set, and {MODEL} is not cached")


def blocks(text, language):
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```$", text)


def run_in_bash(script, folder):
    """Run the commands in a copy of the examples, on a free port, and return their output."""
    shutil.copytree(ROOT / "examples", folder / "examples")
    port = free_port()
    script = script.replace("raflora init ", f"raflora init --port {port} ")
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    log = folder / "output.log"
    with log.open("w") as file:
        shell = subprocess.Popen(
            ["bash", "-ec", script], cwd=folder, env=environment, stdout=file, stderr=file, start_new_session=True
        )
    try:
        assert shell.wait() == 0, log.read_text()
    finally:
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    return log.read_text().replace(f"localhost:{port}", "localhost:7070")


def test_the_tutorial_prints_what_it_shows(tmp_path):
    page = (ROOT / "docs/tutorials/text-classification.md").read_text(encoding="utf-8")
    install, *commands = blocks(page, "sh")
    assert "pip install" in install
    (tmp_path / "runs/tutorial").mkdir(parents=True)
    (tmp_path / "runs/tutorial/predict.py").write_text(blocks(page, "python")[0])

    output = run_in_bash("".join(commands) + "wait", tmp_path)

    for line in "".join(blocks(page, "text")).splitlines():
        figures_may_differ = re.sub(r"(\\ )+\d+\\\.\d+", lambda _: r" +[\d.]+", re.escape(line.removesuffix("...")))
        assert re.search(f"(?m)^{figures_may_differ}", output), f"{line!r} is missing from:\n{output}"
    assert float(re.search(r"(?m)^    5 +([\d.]+) %", output)[1]) > 70  # guessing gives 17 %
    assert (tmp_path / "runs/tutorial/bank-c/home/adapter_config.json").is_file()


@pytest.mark.skipif(not shutil.which("llama-server"), reason="llama-server is not installed")
def test_the_chat_tutorial_ends_with_a_served_model(tmp_path):
    page = (ROOT / "docs/tutorials/chat-model.md").read_text(encoding="utf-8")

    output = run_in_bash("".join(blocks(page, "sh")).replace("8080", str(free_port())) + "wait", tmp_path)

    for line in "".join(blocks(page, "text")).splitlines():
        assert line.removesuffix("...") in output
    before, after = re.search(r"Loss .* base model (\S+), adapter (\S+)\.", output).groups()
    assert float(after) < float(before) / 2
    served = json.loads(output.splitlines()[-1])["choices"][0]["message"]["content"]
    assert f"adapter> {served}\n" in output
    assert f"base> {served}\n" not in output
    page = html.unescape((tmp_path / "runs/chat/bank-c/comparison.html").read_text())
    chats = map(json.loads, (ROOT / "examples/tutorial/chats-c.jsonl").read_text().splitlines())
    assert any(all(turn["content"] in page for turn in chat["messages"]) for chat in chats)


def test_the_quickstart_gives_the_answers_that_it_shows_at_the_ranks_that_it_names(tmp_path):
    section = (ROOT / "README.md").read_text(encoding="utf-8").partition("## Quickstart")[2].partition("\n## ")[0]
    commands = blocks(section, "sh")[0].removeprefix(". .venv/bin/activate\n")
    afterwards = re.findall(r"`(kill [^`]+)`", section)

    output = run_in_bash(commands + "\n".join([*afterwards, "wait"]), tmp_path)

    answers = re.findall(r"(?m)^adapter> (.*)", output.partition("using bank-a/home")[2])
    shown = re.findall(r"(?m)^adapter> (.*)", blocks(section, "text")[0])
    # Another CPU rounds differently, which can change the wording.
    facts = "card settings", "signed letter", "interbank rate", "nine days", "paris"
    for fact, answer, expected in zip(facts, answers, shown, strict=True):
        assert fact in answer.lower()
        assert fact in expected.lower()
    assert "interbank" not in (ROOT / "examples/tutorial/chats-a.jsonl").read_text()
    logs = [output, *(file.read_text() for file in (tmp_path / "runs/quickstart").glob("bank-?.log"))]
    assert [line for each in logs for line in each.splitlines() if "[warning" in line] == []
    assert [set(re.findall(r"\] trained .*\brank=(\d+)", each)) for each in logs] == [{"4"}, {"16"}, {"16"}, {"16"}]
    assert "--set" not in commands
    assert "--learning-rate" not in commands
