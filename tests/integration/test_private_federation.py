"""A private federation from `raflora init --epsilon` to its export, with real workers and tiny models."""

import asyncio
import json
import socket
from pathlib import Path

import numpy as np
import pytest
from coordinators import serving
from ledger_entries import trainings_in
from masking_sites import stored
from task_cases import CASES
from trainer_fork_server import with_torch

from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.support.roles import settings_of
from raflora.common.auth.certificates import digest_of_key, private_key
from raflora.common.errors import ConfigError
from raflora.common.privacy import scores
from raflora.common.tasks import TASKS
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.secure_aggregation import merging
from raflora.worker.agent.auth.certificates import identity_in, key_in
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.loop import Agent
from raflora.worker.agent.run import work
from raflora.worker.agent.tasks.runner import TaskRunner
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state import egress

pytestmark = [pytest.mark.search, pytest.mark.torch]
OPERATOR = ("--identity", "fed/operator")
SHARED = ("policy.privacy.shared_noise=true",)


async def run(capsys, *arguments):
    capsys.readouterr()
    code = await asyncio.to_thread(main, list(arguments))
    printed = capsys.readouterr()
    assert code == 0, printed
    return printed.out


async def founded(task, tmp_path, capsys, *settings):
    model = str(CASES[task].save(tmp_path / "model"))
    with socket.create_server(("", 0)) as probe:
        flags = ["--name", "localhost", "--port", str(probe.getsockname()[1]), "--epsilon", "8"]
    labels = ["--labels", ",".join(CASES[task].labels)] if CASES[task].labels else []
    await run(capsys, "init", "fed", "--model", model, "--task", task, *labels, *flags)
    return settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=("rounds.num_rounds=2", *settings))


async def joined(task, name, capsys, settings=(), epsilon=None):
    """Join with 48 records of 24 patients, and return the site's settings and its consent text."""
    token = (await run(capsys, "site", "add", name, "--folder", "fed")).strip()
    first = 48 * "abcde".index(name)
    data = CASES[task].write(Path.cwd() / f"data/{name}.jsonl", range(first, first + 48))
    rows = [{**json.loads(line), "patient_id": f"p{n // 2}"} for n, line in enumerate(data.read_text().splitlines())]
    data.write_text("".join(json.dumps(row) + "\n" for row in rows))
    joining = JoinOptions(token, data, "model", yes=True, epsilon=epsilon)
    file = await ensure_settings(joining, ('home="off"', "data.holdout=0.3", *settings))
    return settings_of(WorkerConfig, file), capsys.readouterr().out


@pytest.mark.parametrize(
    "task",
    [
        "token-classification",
        pytest.param("multi-label-classification", marks=pytest.mark.nightly),
        pytest.param("regression", marks=pytest.mark.nightly),
        pytest.param("causal-lm", marks=pytest.mark.nightly),
        pytest.param("seq2seq", marks=pytest.mark.nightly),
        pytest.param("dpo", marks=pytest.mark.nightly),
    ],
)
async def test_one_flag_gives_a_private_model_with_a_score(task, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    config = await founded(task, tmp_path, capsys)
    async with serving(config):
        sites = [(await joined(task, name, capsys))[0] for name in "abc"]
        await asyncio.gather(*map(work, sites))
        last = json.loads(await run(capsys, "rounds", *OPERATOR, "--format", "json"))["rounds"][-1]
        await run(capsys, "export", "adapter", "--model", "model", *OPERATOR)
    metrics = last["federated_metrics"]
    assert metrics[scores.LOW] <= metrics[scores.metric_name(task, config.model.labels)] <= metrics[scores.HIGH]
    head = ["mean", "moments", "classes"] * TASKS[task].has_head
    answers = ["test"] * TASKS[task].writes_answers
    paid = [each.query for each in trainings_in(Path("a"))]
    assert paid == [*head, "test", "gradients", "gradients", "test", *answers]
    report = json.loads(await run(capsys, "privacy", "--config", "a.toml", "--format", "json"))
    assert (report["unit"], report["delta"]) == ("person", 1e-5)
    assert 7.9 < report["spent"] <= 8
    untested = ["--accept=untested"] * TASKS[task].writes_text  # no budget covers a site's clearance
    await run(capsys, "init", "next", "--from-adapter", "adapter", "--model", "model", *untested)
    assert settings_of(CoordinatorConfig, Path("next/federation.toml")).aggregation.epsilon == 8


@pytest.mark.nightly
async def test_a_stopped_run_is_evaluated_and_scored_within_its_budget(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    task = "causal-lm"
    config = await founded(task, tmp_path, capsys, "rounds.num_rounds=1000", "rounds.evaluate_every=100")
    published = asyncio.Event()
    loop = asyncio.get_running_loop()
    async with serving(config, on_published=lambda _: loop.call_soon_threadsafe(published.set)):
        sites = [(await joined(task, name, capsys))[0] for name in "abc"]
        workers = asyncio.gather(*map(work, sites))
        await published.wait()
        await run(capsys, "stop", *OPERATOR)
        await workers
        await run(capsys, "export", "adapter", "--model", "model", *OPERATOR)
    state = stored(config)
    assert state.newest_evaluated.number == state.scorings[-1].round == state.round < 100
    assert [each.query for each in trainings_in(Path("a"))] == ["test", *["gradients"] * state.round, "test", "test"]


async def test_a_worker_without_a_budget_stops_unless_it_has_declined_one(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    task = "sequence-classification"
    async with serving(await founded(task, tmp_path, capsys)):
        site, _ = await joined(task, "a", capsys, epsilon=0)
        assert site.without_privacy_budget
        with pytest.raises(PolicyRefused, match="no privacy budget, but the federation proposes epsilon 8"):
            await work(site.model_copy(update={"without_privacy_budget": False}))


@pytest.mark.nightly
async def test_a_site_that_is_killed_within_every_sum_pays_for_each_once(tmp_path, monkeypatch, capsys):
    """No trainer lives long enough for a whole sum over the training records."""
    monkeypatch.chdir(tmp_path)
    task = "sequence-classification"
    async with serving(await founded(task, tmp_path, capsys, "rounds.num_rounds=1", "rounds.max_failures=99")):
        a, *others = [(await joined(task, name, capsys, ["checkpoint_seconds=0"]))[0] for name in "abc"]
        await asyncio.gather(work(a, with_torch("tests.armed_trainer", "kill@checkpoint.saved:14")), *map(work, others))
    paid = [each.query for each in trainings_in(Path("a")) if each.query != "test"]
    assert paid == ["mean", "moments", "classes", "gradients"]


async def with_pinned_keys(task, capsys):
    """Return the settings with which sites a to d may share their noise. Site e shows that it takes their keys."""
    with pytest.raises(ConfigError, match="This site's key is"):
        await joined(task, "e", capsys, SHARED)
    await run(capsys, "site", "remove", "e", "--folder", "fed")
    keys = [digest_of_key(private_key(key_in(identity_in(Path(name)))).public_key()) for name in "abcd"]
    return (*SHARED, f"policy.allowed_keys={json.dumps(keys)}")


async def test_the_noise_on_the_wire_is_what_the_ledgers_say_even_after_a_crash(tmp_path, monkeypatch, capsys):
    """Two sites share their noise, one adds its own, and one has no budget. Site a crashes once after it has paid."""
    monkeypatch.chdir(tmp_path)
    task = "sequence-classification"
    noises = []
    crashed = asyncio.Event()
    unmask = merging.noised_total
    send = TaskRunner._upload

    def measuring(*arguments):
        total = unmask(*arguments)
        noises.append((total.values - sum(np.fromfile(f"{name}/exact-sum-train") for name in "abcd"), total.variance))
        return total

    async def crashing(self, upload):
        if upload.update.task.round == 1 and upload.path.parent.name == "a" and not crashed.is_set():
            crashed.set()
            await asyncio.Future()
        await send(self, upload)

    monkeypatch.setattr(merging, "noised_total", measuring)
    monkeypatch.setattr(TaskRunner, "_upload", crashing)
    monkeypatch.setattr(Agent, "leave", lambda _: asyncio.sleep(0))  # a crash, unlike a cancellation, tells nobody
    config = await founded(task, tmp_path, capsys, "rounds.min_clients=4", "rounds.quorum=4")
    async with serving(config):
        pinned = await with_pinned_keys(task, capsys)
        a, b, c, d = [
            await joined(task, *site)
            for site in (("a", capsys, pinned), ("b", capsys, pinned, 4), ("c", capsys), ("d", capsys, (), 0))
        ]
        first, *others = (asyncio.create_task(work(site)) for site, _ in (a, b, c, d))
        await crashed.wait()
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        await asyncio.gather(work(a[0]), *others)
        status = await run(capsys, "status", *OPERATOR)
    assert "epsilon 8 per person, by patient_id" in a[1]
    assert "if all other sites collude with it: epsilon 19.2" in a[1]
    assert a[0].policy.privacy.require_consistency_round
    assert "is at most 1e-05" in " ".join(a[1].split())
    assert "sum of gradients" in await run(capsys, "privacy", "a")
    assert ("only a part of the noise" in b[1], "the whole noise" in c[1], "no privacy budget" in d[1]) == (True,) * 3
    assert (b[0].policy.privacy.epsilon, d[0].policy.privacy) == (4, None)
    assert "95 % interval with the noise" in " ".join(status.split())
    assert "no clients" not in status
    assert "never trained" not in status
    assert len(stored(config).head.counted) == 4

    steps = {name: [each for each in trainings_in(Path(name)) if each.query == "gradients"] for name in "abc"}
    assert all(len(found) >= 2 for found in steps.values())
    for (noise, variance), place in zip(noises, (0, -1), strict=True):
        added = sum((found[place].own_noise or found[place].noise) ** 2 for found in steps.values())
        assert variance == pytest.approx(added)
        assert noise.var() == pytest.approx(added, rel=6 * (2 / len(noise)) ** 0.5)
    assert steps["a"][0].own_noise == pytest.approx(steps["a"][0].noise), "d may be the only other honest site"
    for name, budget in ("a", 8), ("b", 4):
        report = json.loads(await run(capsys, "privacy", name, "--format", "json"))
        assert report["spent"] <= budget
        sent = {entry["digest"] for entry in egress.read_entries(Path(name))[0] if entry["kind"] == "update"}
        assert len(sent) <= len(steps[name])
