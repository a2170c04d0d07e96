"""Real workers that need longer than a round's deadline are waited for, or upload what they have."""

import asyncio
import json
import socket
from pathlib import Path

import pytest
from coordinators import plain_unless_chosen, serving
from masking_sites import stored
from task_cases import CASES

from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.support.roles import settings_of
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state import egress

pytestmark = [pytest.mark.search, pytest.mark.torch, pytest.mark.timeout(300)]

RECORDS = {"a": 32, "b": 32, "c": 160}
PLAIN = pytest.param((), id="plain", marks=pytest.mark.nightly)
SECURE = pytest.param(("--secure-aggregation",), id="secure")


async def run(capsys, *arguments):
    capsys.readouterr()
    code = await asyncio.to_thread(main, list(arguments))
    said = capsys.readouterr()
    assert code == 0, said
    return said.out


async def federate(capsys, task, flags, *overrides, rounds="rounds.num_rounds=1", records=RECORDS, tested=12):
    """Run a federation in the current folder. Return its rounds, the status and the model card."""
    case = CASES[task]
    model = str(case.save(Path.cwd() / "model"))
    labels = ("--labels", ",".join(case.labels)) if case.labels else ()
    with socket.create_server(("", 0)) as probe:
        address = ("--name", "localhost", "--port", str(probe.getsockname()[1]))
    await run(capsys, "init", "fed", "--model", model, "--task", task, *labels, *address, *plain_unless_chosen(flags))
    overrides = (rounds, "rounds.min_clients=3", "training.batch_size=4", *overrides)
    config = settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=overrides)
    async with serving(config):
        sites = []
        for name, count in records.items():
            token = (await run(capsys, "site", "add", name, "--folder", "fed")).strip()
            data = case.write(Path.cwd() / f"data/{name}.jsonl", range(count))
            test = case.write(
                Path.cwd() / f"data/{name}-test.jsonl", range(count + 10, count + 10 + (tested if name == "c" else 12))
            )
            settings = ('home="off"', "compared_prompts=0", f"data.test={json.dumps(str(test))}")
            file = await ensure_settings(JoinOptions(token, data, model, rank=2, yes=True), settings)
            sites.append(settings_of(WorkerConfig, file))
        await asyncio.gather(*map(work, sites))
        status = await run(capsys, "status", "--more", "--identity", "fed/operator")
        await run(capsys, "export", "adapter", "--model", model, "--identity", "fed/operator")
    return (
        stored(config).history,
        " ".join(status.split()),
        await asyncio.to_thread(Path("adapter/README.md").read_text),
    )


@pytest.mark.parametrize("flags", [PLAIN, SECURE, pytest.param(("--epsilon", "8"), id="private")])
async def test_a_new_federation_waits_for_every_site_that_makes_progress(flags, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (record,), status, _ = await federate(
        capsys, "sequence-classification", flags, "rounds.round_deadline_seconds=0.05"
    )
    assert [(each.client_id, each.update.partial) for each in record.contributions] == [
        (name, None) for name in RECORDS
    ]
    assert record.attempts == 1
    assert "Passes over the sites' records: 1 at each site." in status
    assert "Missing" not in status


@pytest.mark.parametrize("flags", [PLAIN, SECURE])
async def test_under_a_time_limit_a_large_site_uploads_its_first_steps(flags, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (record,), status, card = await federate(capsys, "causal-lm", (*flags, "--finish-in", "0.001s"))
    *small, large = (each.update for each in record.contributions)
    assert [(update.partial, update.num_examples) for update in small] == [(None, 32)] * 2
    assert (large.partial.steps, large.partial.planned_steps, large.num_examples) == (4, 13, 50)
    (sent,) = (entry for entry in egress.read_entries(Path("c"))[0] if entry["kind"] == "update")
    assert (sent["report"]["steps"], sent["num_examples"]) == (4, 50)
    assert "Rounds in which a site ran out of time: c (1 of 1)." in status
    assert "1 of them partial, 0.1 passes over its records" in card.replace("\\", "")
    assert "| 2 | 3 | 224 | 3 |" in card, "the sites' examples, not the updates' weights"
    await asyncio.to_thread(main, ["audit", "c"])
    assert "This site has sent 1 partial updates." in " ".join(capsys.readouterr().out.split())
    assert "can repeat training texts" in " ".join((await run(capsys, "privacy", "c")).split())


@pytest.mark.parametrize("flags", [PLAIN, SECURE])
async def test_planned_rounds_continue_in_the_records_and_score_a_sample(flags, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    hurried = "rounds.round_deadline_seconds=0.01"  # so that no evaluation fits
    records = {"a": 32, "b": 32, "c": 128}
    history, status, _ = await federate(
        capsys, "sequence-classification", flags, hurried, rounds="rounds.passes=1", records=records, tested=700
    )
    assert [(record.training.local_epochs, len(record.contributions)) for record in history] == [(0.5, 3)] * 2
    for name in records:
        positions = await asyncio.to_thread(Path(name, "positions.json").read_text)
        assert json.loads(positions)["after_round"] == {"1": 0.5, "2": 1.0}
    assert "Scored on a sample of the test records: c (100 of " in status
