"""`raflora doctor --data` shows what joining shows, and only a site that consents keeps a prepared copy."""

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
from raflora.worker.config import WorkerConfig
from raflora.worker.split_rule import PREPARED_FOLDER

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
        assert shown in capsys.readouterr().out
        assert not copy.exists()
        data = settings_of(WorkerConfig, await ensure_settings(replace(joining, yes=True), ())).data
    assert copy.exists()
    assert {"max_length", "documents", "batch_by_length", "group_by"} <= data.model_fields_set


@pytest.mark.parametrize(
    ("changes", "told"),
    [({"model": ""}, "together"), ({"task": "chat"}, "one of"), ({"labels": ("no",)}, "two classes"), ({}, "is empty")],
)
async def test_a_check_that_cannot_be_made_says_why(tmp_path, changes, told):
    with pytest.raises(ConfigError, match=told):
        await doctor(checked=replace(DataOptions(tmp_path, "model"), **changes))
