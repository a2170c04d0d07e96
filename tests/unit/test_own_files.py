"""No command replaces a file that it did not write."""

import shlex
from pathlib import Path

import pytest

from raflora.cli.main import main


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("asked.jsonl").write_text('{"text": "good"}\n')
    assert main(["init", "fed", "--name=localhost"]) == 0


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("predict adapter asked.jsonl --out train.jsonl", "train.jsonl"),
        ("predict adapter asked.jsonl --compare --out page.html", "page.html"),
        ("spec model --task causal-lm --target-modules q_proj --out train.json", "train.json"),
        ("evaluate adapter --tasks piqa --out train.json", "train.json"),
        ("site add a --folder fed --out notes.txt", "notes.txt"),
        ("compare rank-collapse --out page.html", "page.html"),
        ("digits . --sample-for a", "train.jsonl"),
        ("coordinator --config fed/federation.toml --set export_dir=.", "adapter_model.safetensors"),
    ],
)
def test_a_file_of_the_user_is_kept(command, name, capsys):
    Path(name).write_text("mine")
    assert main(shlex.split(command)) == 2
    assert "choose another" in capsys.readouterr().err
    assert Path(name).read_text() == "mine"


@pytest.mark.parametrize("command", ["site add a --again --folder fed --out a.token", "digits . --sample-for a"])
def test_a_command_replaces_what_it_wrote(command):
    assert [main(shlex.split(command)) for _ in range(2)] == [0, 0]
