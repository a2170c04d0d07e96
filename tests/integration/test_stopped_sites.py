"""A federation that a release left in mid-round (tests/stopped_sites.py) keeps its records, splits and ledger."""

import asyncio
import json
import re
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pyarrow.ipc
import pytest
from coordinators import serving
from finished_site import unpack
from stopped_sites import CLEAN, SETTINGS, SITES, name_of
from transformers import AutoTokenizer

from raflora.cli.main import main
from raflora.cli.support.roles import settings_of
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig
from raflora.worker.deidentification.private_folder import read_originals
from raflora.worker.site_state.egress import MASKED, read_entries

pytestmark = [pytest.mark.search, pytest.mark.torch]
REVISION = "8111cbf4"  # its workers train the identifiers
REPLACING = "9d0f3fb3", "7ab8d7ba"


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def journal():
    with closing(sqlite3.connect("fed/state/journal.sqlite")) as database:
        return database.execute("SELECT kind, body FROM journal ORDER BY sequence").fetchall()


def examples_of(site):
    """Return the tokens and targets of both splits, in their order."""
    files = (pyarrow.ipc.open_file(f"{site}/prepared-examples/{side}.arrow") for side in ("train", "test"))
    return [file.read_all().to_pylist() for file in files]


def trained_of(site):
    """Return each example's text and taught words. Invented surnames differ by release, and are not taught."""
    decode = AutoTokenizer.from_pretrained("model").decode

    def read(example):
        text = re.sub(r"Mr\. (?!Quill)\w+", "Mr. X", decode(example["input_ids"]))
        return text, decode([each for each in example["labels"] if each >= 0]).split()

    return [list(map(read, side)) for side in examples_of(site)]


def split_of(site):
    return [Path(site, name).read_bytes() for name in ("split.json", "used-records.bin")]


def ledger_of(site):
    return json.loads(Path(site, "privacy.json").read_text())["trainings"]


async def finish(sites):
    config = settings_of(
        CoordinatorConfig, Path("fed/federation.toml"), overrides=[*SETTINGS, "server.listen=127.0.0.1:0"]
    )
    async with serving(config) as address:
        moved = [f"coordinator.address={address}"]
        await asyncio.gather(
            *(work(settings_of(WorkerConfig, Path(f"{site}.toml"), overrides=moved)) for site in sites)
        )


@pytest.mark.parametrize("mode", SITES)
@pytest.mark.parametrize("revision", [REVISION, *REPLACING])
async def test_it_goes_on_with_the_same_records_and_split(revision, mode, tmp_path):
    unpack(tmp_path, name_of(revision, mode))
    sites = SITES[mode]
    events = journal()
    stored = {site: (trained_of(site), split_of(site), read_entries(Path(site))[0]) for site in sites}
    paid = ledger_of("b") if mode == "plain" else []
    texts = AutoTokenizer.from_pretrained("model").batch_decode([each["input_ids"] for each in examples_of("a")[0]])
    assert any("Mr. Quilleey on 202-555-0101" in text for text in texts) == (revision == REVISION)
    assert [kind for kind, _ in events].count("AdapterPublished") == 1
    for site in sites:
        shutil.rmtree(f"{site}/prepared-examples")  # only a cache

    await finish(sites)

    assert journal()[: len(events)] == events
    kinds = [kind for kind, _ in journal()]
    assert (kinds.count("AdapterPublished"), kinds.count("RoundAbandoned")) == (3, 0)
    for site, (examples, split, sent) in stored.items():
        assert (trained_of(site), split_of(site)) == (examples, split)
        entries = read_entries(Path(site))[0]
        assert entries[: len(sent)] == sent
        updates = {(entry["round"], entry["words"] == MASKED) for entry in entries if entry["kind"] == "update"}
        assert updates == {(number, mode == "secure") for number in (1, 2, 3)}
    if paid:
        assert ledger_of("b")[: len(paid)] == paid
        assert len(ledger_of("b")) > len(paid)


def test_a_deidentified_file_keeps_its_originals_and_its_secret(tmp_path):
    unpack(tmp_path, name_of(REVISION, "secure"))
    secret = Path("raflora-deidentify.secret").read_bytes()
    private = Path(f"{CLEAN}.private")
    name, phone = [*read_originals(private)][1].identifiers
    assert (name.original, phone.original) == ("Quilleey", "202-555-0101")
    assert f"Call Mr. {name.replacement} on {phone.replacement}." in Path(CLEAN).read_text()

    assert main(["deidentify", "c.jsonl", "--out", CLEAN, "--classifier=none"]) == 0
    assert Path("raflora-deidentify.secret").read_bytes() == secret
    assert "Quill" not in Path(CLEAN).read_text()

    assert main(["delete-texts", "--config", "c.toml"]) == 0
    assert not (private / "originals").exists()
