"""Real federations with the quantity `confident`. test_contributing_samples.py runs this on a source that has it."""

import asyncio
import json
import socket
from pathlib import Path

import numpy as np
import pytest
from coordinators import plain_unless_chosen, serving
from ledger_entries import trainings_in
from masking_sites import stored
from task_cases import CASES

from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.support.roles import settings_of
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state import egress

CASE = CASES["sequence-classification"]
MODES = {"plain": (), "secure": ("--secure-aggregation",), "private": ("--epsilon", "8")}
SENDING = "abc"
DECLINING = "def"  # enough to hide each other in the parts that all sites send
NUM_TESTED = 12  # at each site


async def run(capsys, *arguments):
    capsys.readouterr()
    code = await asyncio.to_thread(main, list(arguments))
    printed = capsys.readouterr()
    assert code == 0, printed
    return printed.out


async def joined(name, capsys):
    """Join, and return the site's settings and its consent text."""
    token = (await run(capsys, "site", "add", name, "--folder", "fed")).strip()
    first = 100 * (SENDING + DECLINING).index(name)
    train = CASE.write(Path.cwd() / f"data/{name}.jsonl", range(first, first + 16))
    test = CASE.write(Path.cwd() / f"data/{name}-test.jsonl", range(first + 16, first + 16 + NUM_TESTED))
    settings = ['home="off"', f"data.test={json.dumps(str(test))}"]
    if name in DECLINING:
        settings.append("policy.may_send_confident=false")
    file = await ensure_settings(JoinOptions(token, train, "model", rank=4, yes=True), tuple(settings))
    return settings_of(WorkerConfig, file), " ".join(capsys.readouterr().out.split())


def last_evaluation(name):
    return [entry for entry in egress.read_entries(Path(name))[0] if entry["kind"] == "evaluation"][-1]


@pytest.mark.parametrize("mode", MODES)
async def test_the_total_is_that_of_the_sites_that_consented(mode, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    model = str(CASE.save(tmp_path / "model"))
    with socket.create_server(("", 0)) as probe:
        flags = ["--name", "localhost", "--port", str(probe.getsockname()[1]), *MODES[mode]]
    await run(capsys, "init", "fed", "--model", model, "--labels", ",".join(CASE.labels), *plain_unless_chosen(flags))
    short = ("rounds.num_rounds=1", "rounds.min_clients=6", "training.batch_size=4")
    config = settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=short)
    async with serving(config):
        sites = {name: await joined(name, capsys) for name in SENDING + DECLINING}
        await asyncio.gather(*(work(site) for site, _ in sites.values()))

    for name, (_, consent) in sites.items():
        assert ("confident and of other answers" in consent) == (name in SENDING)
        assert ("confident" in last_evaluation(name)["report"]) == (name in SENDING)
    sent = np.array([last_evaluation(name)["report"]["confident"] for name in SENDING])
    num_tested = [last_evaluation(name)["num_examples"] for name in SENDING]
    totals = stored(config).history[-1].sums
    assert totals["confident"] == pytest.approx(sent[:, :2].sum(axis=0), abs=1e-3)
    assert (last_evaluation("a")["words"] == egress.MASKED) == (mode != "plain")
    if mode != "private":
        assert sent.sum(axis=1).tolist() == num_tested
        return
    paid = [trainings_in(Path(name))[-1] for name in SENDING]
    assert sent[:, 2] == pytest.approx([2 * entry.noise**2 for entry in paid]), "it shares an entry with the counts"
    assert totals["confident/variance"] == pytest.approx([sent[:, 2].sum()], abs=1e-3)
    exact = np.array([np.fromfile(f"{name}/exact-sum-evaluate")[-2:] for name in SENDING])
    assert exact.sum(axis=1).tolist() == [NUM_TESTED] * len(SENDING)
    assert not np.array_equal(sent[:, :2], exact)
    assert json.loads(await run(capsys, "privacy", "a", "--format", "json"))["spent"] <= 8
