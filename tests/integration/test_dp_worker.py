"""A worker with differential privacy, against a real gRPC server: what it sends and what it refuses."""

import asyncio
import json
from collections.abc import AsyncIterator
from io import StringIO
from pathlib import Path

import pytest
from coordinators import observing, serving
from faults.workers import TRAINER, tiny_federation, worker_config
from ledger_entries import trainings_in
from rich.console import Console
from worker_site import Site, evaluate, scripted_site, train

from raflora.cli.main import main
from raflora.cli.watching.screens import clients_table, status_screen
from raflora.v1 import federation_pb2 as pb
from raflora.v1 import status_pb2
from raflora.worker.agent.privacy.ledger import LedgerDamaged
from raflora.worker.agent.run import work
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy

pytestmark = pytest.mark.search

POLICY = SitePolicy(privacy=PrivacyPolicy(epsilon=1.0, delta=1e-4, num_examples="exact"))
NOISED_COUNTS = SitePolicy(privacy=PrivacyPolicy(epsilon=1.0, delta=1e-4))


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    async with scripted_site(tmp_path) as made:
        yield made


def of_two(lease_token: int) -> pb.Task:
    task = train(lease_token)
    task.num_rounds = 2
    return task


async def test_rounds_are_recorded_until_the_privacy_budget_is_used_up(site: Site) -> None:
    site.script.tasks = [of_two(1), of_two(2), of_two(3)]

    await site.work(POLICY)

    assert [update.round for update in site.coordinator.updates] == [1, 2]
    assert [training.round for training in trainings_in(site.state_dir)] == [1, 2]
    (failure,) = site.coordinator.failures
    assert failure.reason == "policy_refused"
    assert "round 3 is not trained: the privacy budget is used up" in failure.message
    assert "budget is used up" in json.loads((site.state_dir / "refusals.jsonl").read_text())["words"]


async def test_a_restarted_worker_continues_its_ledger(site: Site) -> None:
    for lease_token in (1, 2, 3):
        site.script.tasks = [of_two(lease_token)]
        await site.work(POLICY)
    assert [update.round for update in site.coordinator.updates] == [1, 2]


async def test_without_its_ledger_a_worker_does_not_begin_a_new_one(site: Site) -> None:
    site.script.tasks = [of_two(1)]
    await site.work(POLICY)
    (site.state_dir / "privacy.json").unlink()
    site.script.tasks = [of_two(2)]
    await site.work(POLICY)

    assert [update.round for update in site.coordinator.updates] == [1]
    assert [failure.reason for failure in site.coordinator.failures] == ["privacy_ledger_damaged"]
    assert not (site.state_dir / "privacy.json").exists()


async def test_without_its_ledger_a_worker_draws_no_second_count(site: Site) -> None:
    await site.work(NOISED_COUNTS)
    (site.state_dir / "privacy.json").unlink()
    with pytest.raises(LedgerDamaged):
        await site.work(NOISED_COUNTS)


async def test_heartbeats_do_not_reveal_the_number_of_records(site: Site) -> None:
    task = of_two(1)
    task.plan.local_steps = 0
    task.plan.local_epochs = 1.0
    task.plan.batch_size = 1
    site.script.tasks = [task]
    await site.work(NOISED_COUNTS)
    assert site.coordinator.updates
    assert site.coordinator.steps == {(0, 0)}

    site.script.tasks = [task]
    declined = site.config(SitePolicy()).model_copy(update={"without_privacy_budget": True})
    await work(declined, site.trainer, site.time.clock)
    assert (1, 1) in site.coordinator.steps


async def test_no_metrics_are_sent_and_nothing_is_evaluated(site: Site) -> None:
    site.script.tasks = [of_two(1), evaluate(2)]

    await site.work(POLICY)

    (update,) = site.coordinator.updates
    assert dict(update.metrics) == {}
    assert not site.coordinator.evaluations


async def test_a_failed_training_still_spends_privacy_budget(site: Site) -> None:
    site.script.tasks = [of_two(1), of_two(1)]
    site.mishaps("crash")

    await site.work(POLICY)

    assert len(site.coordinator.updates) == 1
    first, second = trainings_in(site.state_dir)
    assert second.noise > first.noise


async def test_a_task_without_the_number_of_rounds_is_refused_with_the_setting_to_use(site: Site) -> None:
    site.script.tasks = [train(1)]

    await site.work(POLICY)

    (failure,) = site.coordinator.failures
    assert "set policy.privacy.rounds" in failure.message
    assert not site.coordinator.updates


async def test_the_privacy_report_lists_what_was_sent_and_what_is_not_covered(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    site.script.tasks = [train(1)]
    await site.work()  # before the site enabled differential privacy
    site.script.tasks = [of_two(2)]
    await site.work(POLICY)
    capsys.readouterr()

    assert await asyncio.to_thread(main, ["privacy", str(site.state_dir), "--format", "json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["budget"], found["left"]["private_updates"], found["left"]["other_updates"]) == (1.0, 1, 1)
    assert 0 < found["spent"] <= 1.0
    assert found["trainings"][0]["round"] == 2
    assert found["state_dir"] == str(site.state_dir)
    assert "updates that were trained without differential privacy: 1" in found["not_covered"]
    assert "metrics that were sent: train_loss" in found["not_covered"]

    assert await asyncio.to_thread(main, ["privacy", str(site.state_dir)]) == 0
    said = capsys.readouterr().out
    assert "of 1 is spent at delta 0.0001, in 1 training run." in said
    assert "Not covered by epsilon:" in said
    assert "DP-SGD step" in said


async def test_a_site_s_claim_is_shown_as_a_claim(tmp_path: Path) -> None:
    config = tiny_federation(tmp_path / "coordinator", rounds__num_rounds=2)
    async with serving(config) as address, observing(address) as observer:
        theirs = worker_config(address, tmp_path / "ada", "ada").model_copy(update={"policy": POLICY})
        theirs.state_dir.mkdir()
        await work(theirs, TRAINER)
        status = await observer.finished()
        (client,) = (await observer.status.ListClients(status_pb2.ListClientsRequest())).clients

    assert status.privacy == ("1 of 1 sites claim differential privacy, epsilon 1; this cannot be verified")
    assert (client.claimed_epsilon, client.claimed_delta) == (1.0, 1e-4)
    assert [training.round for training in trainings_in(theirs.state_dir)] == [1, 2]
    screen = Console(width=160, file=StringIO())
    screen.print(clients_table([client]), status_screen(status))
    said = screen.file.getvalue()
    assert "epsilon 1" in said
    assert "Privacy: 1 of 1 sites claim" in said
