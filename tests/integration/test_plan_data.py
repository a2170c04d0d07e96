"""`raflora plan --data` rehearses a site with a real trainer, and keeps nothing."""

import json
import tempfile

import pytest
from tiny_models import save_bert, tiny_llama, word_problems

from raflora.cli.main import main

pytestmark = [pytest.mark.torch, pytest.mark.search]


def planned(folder, records, options, capsys):
    (folder / "records.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    assert main(["plan", "--data", str(folder / "records.jsonl"), "--format", "json", *options.split()]) == 0
    return json.loads(capsys.readouterr().out)


def test_a_file_of_chats_gives_the_whole_time(tmp_path, capsys, monkeypatch):
    (tmp_path / "scratch").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "scratch"))
    roles = {"user": "question", "assistant": "answer"}
    chats = [
        {"messages": [{"role": role, "content": problem[key]} for role, key in roles.items()]}
        for problem in word_problems(40)
    ]
    found = planned(tmp_path, chats, f"--model {tiny_llama(tmp_path / 'model')} --global-rank 4", capsys)
    time = found["whole_time"]
    assert [site["lora_rank"] for site in found["sites"]] == [4, 4, 4]
    assert 30 <= found["sites"][0]["num_examples"] < 40
    assert time["rounds_seconds"] > found["totals"]["time"]["seconds"] > 0
    assert min(time["joining_seconds"], time["after_rounds_seconds"]) > 0
    assert time["longest_seconds"] > time["seconds"]
    assert any(line.startswith("On this machine, a site takes about") for line in found["conclusion"])
    assert not list((tmp_path / "scratch").rglob("*.arrow"))


def test_columns_are_named_as_for_a_worker(tmp_path, capsys):
    (tmp_path / "a.csv").write_text("Facts,Text\nthe sky,It is blue.\n")
    command = ["plan", "--model", str(tiny_llama(tmp_path / "model")), "--set", "data.prompt_column=Fact"]
    assert main(command) == 2
    assert "pass them with --data" in capsys.readouterr().err
    assert main([*command, "--data", str(tmp_path / "a.csv")]) == 2
    assert "data.prompt_column: there is no column 'Fact'" in capsys.readouterr().err


@pytest.mark.nightly
@pytest.mark.parametrize("options", ["", "--epsilon 8"])
def test_a_classifier_is_rehearsed_too(options, tmp_path, capsys):
    notes = [{"text": f"good film {number}", "label": ("no", "yes")[number % 2]} for number in range(60)]
    model = save_bert(tmp_path / "model")
    time = planned(tmp_path, notes, f"--model {model} --labels no,yes {options}", capsys)["whole_time"]
    assert time["longest_seconds"] == pytest.approx(time["seconds"])
    assert time["rounds_seconds"] > 0


def test_a_missing_file_is_named(tmp_path, capsys):
    assert main(["plan", "--model", str(tiny_llama(tmp_path / "model")), "--data", "absent.jsonl"]) == 2
    assert "absent.jsonl" in capsys.readouterr().err
