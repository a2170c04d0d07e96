"""A data protection officer's evidence on real federations: the leakage test, the record, and a withdrawal."""

# ruff: noqa: ASYNC240 - the files are small

import asyncio
import json
import math
import re
import shutil
import socket
from contextlib import closing
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from coordinators import plain_unless_chosen, serving
from masking_sites import stored

from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.results.origin import read_origin
from raflora.cli.results.privacy_section import withdrawn_inside
from raflora.cli.run.coordinator import _export
from raflora.cli.support.roles import settings_of
from raflora.common.reports.leakage import Verdict
from raflora.common.system.digests import digest_of_file
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.adapter_files.peft_format import WEIGHTS_FILE
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.identifier_results import record_verdict
from raflora.worker.agent.privacy.spending import check_budget_is_kept
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig
from raflora.worker.policy_config import SitePolicy
from raflora.worker.site_state import egress
from raflora.worker.trainer.tasks.features import FeatureClassifier, FeatureConfig

pytestmark = [pytest.mark.search, pytest.mark.torch]
LAST = "--round=0"
OPERATOR = ("--identity", "fed/operator")
JSON = ("--format", "json")
WIDTH = 192
ALONE = ("rounds.num_rounds=1", "rounds.min_clients=1", "rounds.quorum=1")


@pytest.fixture
def run(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    async def run(*arguments, code=0):
        capsys.readouterr()
        found = await asyncio.to_thread(main, list(arguments))
        printed = capsys.readouterr()
        assert code in (found, None), printed
        return printed.out if JSON[1] in arguments else printed.out + printed.err

    return run


async def founded(run, flags=(), settings=()):
    FeatureClassifier(FeatureConfig(hidden_size=WIDTH, num_hidden_layers=0, num_attention_heads=1)).save_pretrained("m")
    with socket.create_server(("", 0)) as probe:
        where = ["--name", "localhost", "--port", str(probe.getsockname()[1])]
    await run(
        "init",
        "fed",
        "--model",
        "m",
        "--task",
        "feature-classification",
        "--labels",
        "a,b",
        *where,
        *plain_unless_chosen(flags),
    )
    return settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=("rounds.num_rounds=2", *settings))


async def joined(run, name, settings=()):
    """Join with 60 patients of two records. Their labels are random, so a model can only learn them by heart."""
    token = (await run("site", "add", name, "--folder", "fed")).splitlines()[0]
    generator = np.random.default_rng(list(name.encode()))
    data = Path(f"{name}.jsonl").absolute()
    patients = [(generator.normal(size=WIDTH), "ab"[generator.integers(2)]) for _ in range(60)]
    rows = (
        {"features": (own + generator.normal(0, 0.1, WIDTH)).tolist(), "label": label, "patient_id": f"{n:03}"}
        for n, (own, label) in enumerate(patients)
        for _ in range(2)
    )
    data.write_text("".join(json.dumps(row) + "\n" for row in rows))
    file = await ensure_settings(
        JoinOptions(token, data, "m", rank=8, yes=True), ('home="off"', "data.holdout=0.4", *settings)
    )
    return settings_of(WorkerConfig, file)


async def removal_is_logged(syslog):
    while b"RemoveSite" not in (event := await asyncio.get_running_loop().sock_recv(syslog, 4096)):
        assert re.match(rb"<(38>1 .* - - - (action \{|enrolled worker)|36>1 .* - - - denied)", event)


@pytest.mark.parametrize(
    "flags", [pytest.param((), marks=pytest.mark.nightly), ("--secure-aggregation",)], ids=["clear", "secure"]
)
async def test_an_overfitted_model_is_flagged_and_a_site_withdraws(flags, run):
    with closing(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as syslog:
        syslog.bind(("127.0.0.1", 0))
        syslog.setblocking(False)
        listening = asyncio.create_task(removal_is_logged(syslog))  # from the start, since a full buffer drops events
        config = await founded(run, flags, [f'syslog="127.0.0.1:{syslog.getsockname()[1]}"'])
        async with serving(config):
            sites = [await joined(run, name, ["policy.may_send_leakage=false"] * (name == "d")) for name in "abcd"]
            first = asyncio.create_task(work(sites[0]))
            while "once training has finished" not in await run("audit", "--all-sites", *OPERATOR, code=None):
                assert not first.done()
            await asyncio.gather(first, *map(work, sites[1:]))
            await leakage_is_found(run)
            await logs_are_verified(run)
            await site_a_withdraws(run, config, sites, is_secure=bool(flags))
            await asyncio.wait_for(listening, 60)
    actions = json.loads(await run("access", "log", "--folder", "fed", *JSON))["actions"]
    people = {action["action"].split()[0]: action["person"].split()[0] for action in actions}
    assert people == {"site": "user"} | dict.fromkeys(people.keys() - {"site"}, "operator")
    assert people.keys() >= {"AuditSites", "export", "RollBack", "RemoveSite"}


async def leakage_is_found(run):
    found = json.loads(await run("audit", "--all-sites", *OPERATOR, *JSON, code=1))
    assert (found["verdict"], found["num_train"], found["num_test"]) == ("leakage found", 105, 75)
    assert [site["is_tested"] for site in found["sites"]] == [True, True, True, False]
    assert "leakage found" in await run("export", "adapter", *OPERATOR, code=1)
    assert "kept back: leakage test: leakage found" in await run("export", "adapter", LAST, *OPERATOR, code=1)
    assert "warning: leakage test: leakage found" in await run("export", "adapter", LAST, "--accept=leakage", *OPERATOR)
    card = Path("adapter/README.md").read_text()
    assert "| Leakage test | leakage found at 3 of 4 sites." in card
    assert (
        "| site 4 | updates of 2 of its rounds, 2.0 passes over its records, head statistics | none | not tested |"
        in card
    )
    assert "round 1 was not tested" in await run("export", "first", "--round", "1", *OPERATOR, code=1)
    await run("export", "first", "--round", "1", "--accept=untested", *OPERATOR)
    assert (read_origin(Path("first")).round, read_origin(Path("first")).privacy.leakage) == (1, None)
    own, exported = [
        json.loads(await run("audit", "a", *more, *JSON, code=1)) for more in ((), ("--adapter", "adapter"))
    ]
    aucs = [each["by_unit"]["person"]["loss"]["auc"]["value"] for each in (own, exported)]
    assert aucs[0] == pytest.approx(aucs[1], abs=0.02)
    assert aucs[0] > 0.6
    assert "audit at this site" in await run("export", "copy", "--from", "adapter", code=1)
    exposed = json.loads(Path("a/exposed-records.json").read_text())
    assert len(exposed) == 20
    assert "a.jsonl" in exposed[0]["record"]
    assert "a.jsonl" not in json.dumps(own) + Path("a/egress.jsonl").read_text()


async def logs_are_verified(run):
    assert "verified: no difference" in await run("verify", "a", "--export", "adapter", *OPERATOR)
    lines = Path("a/egress.jsonl").read_text().splitlines(keepends=True)
    last = max(number for number, line in enumerate(lines) if '"kind": "update"' in line)
    shutil.copytree("a/identity", "copy/identity")
    for changed, expected in (
        (
            [*lines[:last], lines[last].replace('"round": 2', '"round": 3'), *lines[last + 1 :]],
            f"line {last + 1} was changed",
        ),
        (lines[:1] + lines[2:], "line 2 does not follow"),
        (lines[:1], "the export has nothing of this log"),
        (lines[:last], "an entry was removed: the export has an update of round 2"),
    ):
        Path("copy/egress.jsonl").write_text("".join(changed))
        assert f"failed: {expected}" in await run("verify", "copy", "--export", "adapter", code=1)


async def site_a_withdraws(run, config, sites, *, is_secure):
    assert "kept: its statistics in the closed-form head" in await run("site", "remove", "a", "--folder", "fed")
    assert "holds data of 1 of the withdrawn sites" in await run("export", "with-a", *OPERATOR, code=1)
    await run("export", "with-a", LAST, "--accept=withdrawn", "--accept=leakage", *OPERATOR)
    said = await run("site", "remove", "a", "--retrain", "--folder", "fed")
    assert "returned to the initial adapter" in said
    assert ("the head is trained" if is_secure else "the head is computed again") in said
    assert "may hold data of a site that has been removed" in await run("rollback", "2", *OPERATOR, code=None)
    Path("opt-outs.csv").write_text("Patient_ID;date\r\n7;2026-01-01\r\n008;2026-01-02\r\n", encoding="utf-8-sig")
    sites[1] = sites[1].model_copy(update={"data": sites[1].data.model_copy(update={"opt_out": Path("opt-outs.csv")})})
    working = asyncio.gather(*map(work, sites[1:]))
    while is_secure and "second secure sum from the adapter" not in await run("status", *OPERATOR):
        assert not working.done()
    await run("resume", *OPERATOR)
    await working
    exported = "export", "without-a", LAST, "--with-client-names", "--accept=withdrawn"  # b has trained on an opt-out
    assert "warning: holds data" not in await run(*exported, *OPERATOR)
    assert not withdrawn_inside(read_origin(Path("without-a")))
    a, b, *_ = read_origin(Path("without-a")).privacy.sites
    assert (a.has_withdrawn, a.updates, a.is_in_head, b.updates, b.is_in_head) == (True, 0, False, 2, not is_secure)
    assert "persons who opted out: 2, with 4 records; listed but not found: 0" in await run("verify", "b", *OPERATOR)
    sums = [entry for entry in egress.read_entries(Path("b"))[0] if entry["kind"] == egress.STATISTICS]
    assert len(sums) == (1 if is_secure else 2)
    assert stored(config).head.counted == (() if is_secure else ("b", "c", "d"))
    forgotten = json.loads(await run("audit", "a", "--adapter", "without-a", *JSON, code=1))
    assert forgotten["verdict"] == "too few test records to tell"


async def test_a_private_run_stays_within_its_bound_and_is_not_tested_at_the_operators_request(run, capsys):
    config = await founded(run, ["--epsilon", "1"])
    async with serving(config):
        sites = [await joined(run, name) for name in "abc"]
        assert "not counted" not in capsys.readouterr().out
        await asyncio.gather(*map(work, sites))
        assert "would spend the sites' privacy budgets" in await run("audit", "--all-sites", *OPERATOR, code=None)
        assert "cannot start again" in await run("site", "remove", "a", "--retrain", "--folder", "fed", code=None)
        await run("export", "adapter", *OPERATOR)
        await run("export", "initial", "--initial", *OPERATOR)
    initial = read_origin(Path("initial"))
    assert (initial.round, initial.measured.round, initial.best) == (0, 0, None)
    assert [(site.updates, site.is_in_head, site.epsilon) for site in initial.privacy.sites] == [(0, True, 1)] * 3
    assert "holds no updates" in await run("verify", "a", "--export", "initial", code=None)
    assert (
        "| epsilon 1, delta 1e-05, per person \\(patient\\_id\\) | not tested |"
        in Path("adapter/README.md").read_text()
    )
    assert not stored(config).clients["a"].is_shut_out
    found = json.loads(await run("audit", "a", "--adapter", "adapter", *JSON, code=1))
    assert all(attack["auc"]["low"] < 1 / (1 + math.exp(-1)) for attack in found["attacks"].values())
    assert "bounds every attack" in " ".join(found["notes"])
    record = Path("adapter/raflora.json")
    record.write_text(json.dumps(json.loads(record.read_text()) | {"site_adapter": "home"}))
    notes = " ".join(json.loads(await run("audit", "a", "--adapter", "adapter", *JSON, code=1))["notes"])
    assert ("bounds every attack" in notes, "was trained without noise" in notes) == (False, True)
    shutil.copytree("adapter", "a/own")
    assert "does not cover its own model" in await run("export", "own", "--from", "a/own", code=1)
    with pytest.raises(PolicyRefused, match="trained under one before"):
        check_budget_is_kept(sites[0].model_copy(update={"policy": SitePolicy()}), proposed=0)


@pytest.mark.nightly
async def test_an_opt_out_counts_from_the_next_round_and_a_finished_federation_can_be_tested(run):
    config = await founded(run, settings=["rounds.num_rounds=1"])
    listed = Path("opt-outs.txt").absolute()
    listed.write_text("")
    async with serving(config):
        a = await joined(run, "a", [f'data.opt_out="{listed}"', "data.opt_out_may_match_nobody=true"])
        b = await joined(run, "b")
        working = asyncio.create_task(work(a))
        while not json.loads(await run("clients", *OPERATOR, *JSON))["clients"]:
            assert not working.done()
        listed.write_text("\n".join(map(str, range(30))))
        await asyncio.gather(working, work(b))
        before, after = (entry for entry in egress.read_entries(Path("a"))[0] if entry["kind"] == "join")
        [trained, _] = stored(config).history[0].contributions
        assert before["num_examples"] > after["num_examples"] == trained.update.num_examples
        assert "waiting for the workers of a, b" in await run("audit", "--all-sites", *OPERATOR, code=1)
        evaluated = stored(config).history
        await asyncio.gather(work(a), work(b))
        assert "in round 1, at 2 of 2 sites" in await run("audit", "--all-sites", *OPERATOR, code=1)
    assert (stored(config).history, stored(config).phase) == (evaluated, "finished")


async def test_a_failed_audit_outlasts_other_bytes_of_its_round_and_a_warm_start(run, monkeypatch, tmp_path):
    async with serving(await founded(run, settings=ALONE)):
        await work(a := await joined(run, "a"))
        weights = Path("a/adapter", WEIGHTS_FILE)
        exact = weights.read_bytes()
        weights.write_bytes(exact[:-4] + bytes(4))  # release 0.12 stored rounded weights
        record_verdict(Path("a"), digest_of_file(weights), Verdict.LEAKS)
        await work(a)
        assert weights.read_bytes() == exact
        assert "--accept leakage" in await run("export", "copy", "--from", "a/adapter", code=1)
        await run("export", "first", "--accept=leakage", *OPERATOR)

    Path("heir").mkdir()
    monkeypatch.chdir("heir")
    config = await founded(run, ["--from-adapter", str(tmp_path / "first"), "--accept=leakage"], ALONE)
    shutil.copytree(tmp_path / "m", "m", dirs_exist_ok=True)  # the same base model
    async with serving(config, on_published=partial(_export, Path("fed/adapter"))):
        await work(await joined(run, "b"))
        for source in (OPERATOR, ("--from", "fed/adapter"), ("--from", "b/adapter")):
            assert "are made from, failed a leakage test" in await run("export", "second", *source, code=1)


@pytest.mark.parametrize("may_send", [True, False])
async def test_the_operator_learns_of_an_opt_out_before_the_end(may_send, run):
    config = await founded(run, settings=["rounds.num_rounds=12"])
    listed = Path("opt-outs.txt").absolute()
    listed.write_text("")
    own = f'data.opt_out="{listed}"', "data.opt_out_may_match_nobody=true"
    published = asyncio.Event()
    loop = asyncio.get_running_loop()

    def export(adapter):
        _export(Path("fed/adapter"), adapter)
        if adapter.round == 1 and not listed.read_text():
            listed.write_text("\n".join(map(str, range(30))))
        if adapter.round == 3:
            loop.call_soon_threadsafe(published.set)

    async with serving(config, on_published=export):
        sites = await joined(run, "a", [*own, f"policy.may_send_clearance={may_send}".lower()]), await joined(run, "b")
        workers = [asyncio.create_task(work(site)) for site in sites]
        await published.wait()
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)
        said = await run("export", "early", *OPERATOR, code=int(may_send))
    assert ("may hold a person who has opted out" in said, stored(config).has_finished) == (may_send, False)
