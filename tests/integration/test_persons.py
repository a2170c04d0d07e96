"""Evidence about persons on real federations: fresh exports, opt-outs, units, noised counts and shared budgets."""

# ruff: noqa: ASYNC240 - the files are small

import asyncio
import json
import socket
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from coordinators import serving

from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.support.roles import settings_of
from raflora.common.errors import ConfigError
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state import egress, split_rule
from raflora.worker.trainer.tasks.features import FeatureClassifier, FeatureConfig

pytestmark = [pytest.mark.search, pytest.mark.torch]
JSON = ("--format", "json")
WIDTH = 192


class Site:
    """One site with 150 patients of two records. Their labels are random, so a model can only learn them by heart."""

    def __init__(self, capsys):
        self._capsys = capsys
        self.records = self.patients(range(150))
        self.data = Path("notes.jsonl").absolute()
        self.save(self.records)
        config = FeatureConfig(hidden_size=WIDTH, num_hidden_layers=0, num_attention_heads=1)
        FeatureClassifier(config).save_pretrained("m")

    def patients(self, numbers):
        rows = []
        for number in numbers:
            random = np.random.default_rng(number)
            own = random.normal(size=WIDTH)
            fixed = {"label": "ab"[random.integers(2)], "patient_id": number}
            rows += [{"features": (own + random.normal(0, 0.1, WIDTH)).round(3).tolist(), **fixed} for _ in range(2)]
        return rows

    def save(self, records):
        pd.DataFrame(records).to_json(self.data, orient="records", lines=True)

    async def run(self, *arguments, code=0):
        self._capsys.readouterr()
        found = await asyncio.to_thread(main, list(arguments))
        self.printed = self._capsys.readouterr()
        assert found == code, self.printed
        return json.loads(self.printed.out) if JSON[1] in arguments else self.printed.out

    async def take_part(self, *settings, name="a", epsilon=None, before=lambda: None):
        """Found a federation, join it and train to its end. Return the consent text."""
        with socket.create_server(("", 0)) as probe:
            where = ["--name", "localhost", "--port", str(probe.getsockname()[1]), "--no-secure-aggregation"]
        folder = f"fed-{name}"
        await self.run("init", folder, "--model", "m", "--task", "feature-classification", "--labels", "a,b", *where)
        rounds = ("rounds.num_rounds=1", "rounds.min_clients=1", "rounds.quorum=1")
        rounds += ("rounds.evaluate_every=0", 'adapter.head="trained"') if epsilon else ()
        async with serving(settings_of(CoordinatorConfig, Path(folder, "federation.toml"), overrides=rounds)):
            token = (await self.run("site", "add", name, "--folder", folder)).splitlines()[0]
            joining = JoinOptions(token, self.data, "m", rank=8, yes=True, epsilon=epsilon)
            file = await ensure_settings(joining, ('home="off"', "data.holdout=0.4", *settings))
            consent = " ".join(self._capsys.readouterr().out.split())
            before()
            await work(settings_of(WorkerConfig, file))
        return consent


@pytest.fixture
def site(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Site(capsys)


async def test_the_audit_and_personalization_follow_the_persons_into_a_fresh_export(site):
    consent = await site.take_part()
    first = await site.run("audit", "a", *JSON, code=1)
    assert first["verdict"] == "leakage found"
    assert "data.holdout" not in " ".join(first["notes"]), "150 persons cannot spare 100"
    assert "`raflora audit` needs 100" not in consent

    renumbered = [one | {"patient_id": f"{one['patient_id']:05}"} for one in site.records[::-1]]
    pd.DataFrame([*site.patients(range(150, 200)), *renumbered]).astype({"patient_id": str}).to_parquet("new.parquet")
    Path("moved.toml").write_text(Path("a.toml").read_text().replace(str(site.data), "new.parquet"))
    second = await site.run("audit", "--config", "moved.toml", *JSON, code=1)
    assert (second["verdict"], second["num_train"]) == ("leakage found", first["num_train"])
    assert second["num_test"] > first["num_test"]

    before = await site.run("personalize", "--config", "a.toml", *JSON)
    Path("opt-outs.txt").write_text("\n".join(map(str, range(100))))
    original = Path("a.toml").read_text()
    Path("a.toml").write_text(original.replace("[data]\n", '[data]\nopt_out = "opt-outs.txt"\n'))
    after = await site.run("personalize", "a", *JSON)
    assert 0 < after["num_records"] < before["num_records"]
    Path("a.toml").write_text(original)
    assert await site.run("personalize", "--config", "a.toml", *JSON) == after, "the opt-outs stay"


async def test_a_site_of_an_earlier_release_gets_no_verdict_after_its_data_has_changed(site):
    await site.take_part(before=lambda: egress.record(Path("a"), egress.EgressEntry("join"), time="2026-01-01T00:00"))
    for name in (split_rule.FILE, split_rule.USED_FILE):  # which that release did not write
        Path("a", name).unlink()
    site.save(site.records[::-1])
    found = await site.run("audit", "a", *JSON, code=1)
    assert found["verdict"] is None
    assert "have changed since this site first trained" in found["notes"][0]
    site.save(site.records)
    found = await site.run("audit", "a", *JSON, code=1)
    assert (found["verdict"], found["num_test"]) == ("leakage found", 60)


async def test_two_federations_share_one_budget_per_visit_and_get_the_same_noised_count(site):
    site.save([{"visit_id": one.pop("patient_id"), **one} for one in site.records])
    Path("opt-outs.txt").write_text("17\n")
    consent = await site.take_part("data.opt_out=opt-outs.txt", epsilon=2)
    assert "epsilon 2 per visit_id ! a person in several such groups is protected less" in consent
    assert "the budget spans all that the worker in a trains" in consent
    with pytest.raises(ConfigError, match=r"another federation has spent epsilon (1.9.|2.00) of 2 on this data"):
        await site.take_part(name="b", epsilon=2)
    consent = await site.take_part(name="c", epsilon=4)
    assert "the budget spans this federation and those in" in consent
    assert "persons who opted out: 1, with 2 records" in consent
    assert "a worker that shares this ledger, allowed epsilon 4" in " ".join((await site.run("privacy", "a")).split())

    report = await site.run("privacy", "c", *JSON)
    assert (report["unit"], report["group_by"]) == ("group", "visit_id")
    assert len({each["manifest_digest"] for each in report["trainings"]}) == 2
    assert 3.8 < report["spent"] <= 4
    assert report["shared_ledger"] == str(Path("a/privacy.json").resolve())
    train, _ = report["counts"]
    assert train["noise"] > 10
    told = {entry["num_examples"] for name in "ac" for entry in egress.read_entries(Path(name))[0]} - {0}
    assert told == {int(f"{train['num_examples']}"[:2].ljust(len(f"{train['num_examples']}"), "0"))}
    assert not any("number of this site's records" in line for line in report["not_covered"])
