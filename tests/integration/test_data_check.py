"""`raflora doctor --data` shows what joining shows, and only a site that consents keeps a prepared copy."""

import json
import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from identities import Identities, serving
from joining_sites import federation, token_at
from tiny_models import tiny_llama

from raflora.cli.diagnosis.doctor import DataOptions, doctor
from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.support.roles import settings_of
from raflora.common.errors import ConfigError
from raflora.common.text.disclosure import SMALL_SITE
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state.split_rule import (
    PREPARED_FOLDER,
)

pytestmark = pytest.mark.torch


async def test_documents_are_checked_without_a_token_as_joining_shows_them(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    model = str(tiny_llama(tmp_path / "model"))
    (tmp_path / "letters").mkdir()
    for n in range(12):
        (tmp_path / f"letters/patient{n // 2}-{n}.txt").write_text(f"Ada has {n} apples. " * 90)
    assert await doctor(checked=DataOptions(Path("letters"), model)) == 0
    said = capsys.readouterr().out
    shown = said[said.index("your data") : said.index("settings ")]
    for words in ("12 document(s)", "6 groups by patient", "becomes several", "data.max_length = "):
        assert words in shown

    identities = Identities(tmp_path / "authority")
    config = federation(tmp_path, identities, model__task="causal-lm", model__labels=[])
    config = config.model_copy(update={"adapter": config.adapter.model_copy(update={"modules_to_save": ()})})
    copy = tmp_path / "clinic-a" / PREPARED_FOLDER
    async with serving(config) as address:
        joining = JoinOptions(token_at(identities, address), Path("letters"), model, rank=4)
        with pytest.raises(ConfigError, match="add --yes"):
            await ensure_settings(joining, ())
        # Only a language model's default, which this federation lacks, has the weights behind that line.
        assert "".join(each for each in shown.splitlines(True) if SMALL_SITE not in each) in capsys.readouterr().out
        assert not list(copy.parent.glob("*/*.arrow"))
        data = settings_of(WorkerConfig, await ensure_settings(replace(joining, yes=True), ())).data
    assert copy.exists()
    assert {"max_length", "documents", "group_by"} <= data.model_fields_set


@pytest.mark.search
async def test_joining_again_changes_the_copy_and_the_chosen_length_only_with_consent(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = tiny_llama(tmp_path / "model")
    for file, key in (("config.json", "max_position_embeddings"), ("tokenizer_config.json", "model_max_length")):
        (model / file).write_text(json.dumps(json.loads((model / file).read_text()) | {key: 512}))
    for name, repeats in (("short.txt", 1), ("long.txt", 90)):
        (tmp_path / name).write_text("\n\n".join(f"Ada has {n} apples. " * repeats for n in range(20)))
    identities = Identities(tmp_path / "authority")
    config = federation(tmp_path, identities, model__task="causal-lm", model__labels=[])
    config = config.model_copy(update={"adapter": config.adapter.model_copy(update={"modules_to_save": ()})})
    read_copy = (tmp_path / "clinic-a" / PREPARED_FOLDER / "train.arrow").read_bytes
    async with serving(config) as address:
        token = token_at(identities, address)

        async def length_for(data, *settings, yes=True):
            file = await ensure_settings(JoinOptions(token, Path(data), str(model), rank=4, yes=yes), settings)
            return settings_of(WorkerConfig, file).data.max_length

        assert await length_for("short.txt") == 256
        before = read_copy()
        with pytest.raises(ConfigError, match="add --yes"):
            await length_for("long.txt", yes=False)
        assert read_copy() == before
        assert await length_for("long.txt") == 512
        assert read_copy() != before
        assert await length_for("long.txt", "data.max_length=99") == await length_for("short.txt") == 99


KILLED = """
import os, pathlib, sys
from raflora.cli.joining.cleanup import deleted_afterwards
with deleted_afterwards(copy := pathlib.Path(sys.argv[1]), lock=copy / "lock", environment=os.environ):
    copy.mkdir()
    (copy / "lock").touch()
    os.killpg(0, int(sys.argv[2]))
"""


def test_a_killed_process_group_leaves_no_copy(tmp_path):
    command = [sys.executable, "-c", KILLED, str(tmp_path / "copy"), str(signal.SIGKILL)]
    # The output ends only when the process that deletes the copy has exited too.
    done = subprocess.run(command, capture_output=True, start_new_session=True, env=dict(os.environ), check=False)
    assert done.returncode == -signal.SIGKILL
    assert not (tmp_path / "copy").exists()


@pytest.mark.parametrize(
    ("changes", "told"),
    [({"model": ""}, "together"), ({"task": "chat"}, "one of"), ({"labels": ("no",)}, "two classes"), ({}, "is empty")],
)
async def test_a_check_that_cannot_be_made_says_why(tmp_path, changes, told):
    with pytest.raises(ConfigError, match=told):
        await doctor(checked=replace(DataOptions(tmp_path, "model"), **changes))


@pytest.mark.search
async def test_a_language_model_needs_seven_held_out_records_for_a_comparison(tmp_path, capsys):
    model = str(tiny_llama(tmp_path / "model"))
    data = tmp_path / "answers.jsonl"
    data.write_text("".join(json.dumps({"prompt": f"{n} apples?", "response": f"{n}."}) + "\n" for n in range(20)))
    await doctor(checked=DataOptions(data, model))
    assert "a comparison with training alone needs more than 6 test records" in capsys.readouterr().out
