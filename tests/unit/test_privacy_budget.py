"""The site's privacy ledger: how the budget is spent, what is recorded before training, and what is refused."""

import subprocess
import sys
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import pytest
from ledger_entries import trainings_in
from tiny_models import PLAN

from raflora.common.errors import ConfigError
from raflora.worker.agent.guard.policy import PolicyRefused, stricter
from raflora.worker.agent.guard.policy_file import with_policy_file
from raflora.worker.agent.messages import Blob, Progress, Task, TaskKind
from raflora.worker.agent.privacy.accounting import compute_epsilon
from raflora.worker.agent.privacy.disclosure import (
    claim_of,
    reported_examples,
    reported_metrics,
    reported_progress,
    reported_speed,
)
from raflora.worker.agent.privacy.ledger import FILE, LedgerDamaged, spend
from raflora.worker.agent.privacy.report import report_on
from raflora.worker.config import DataConfig, LaunchConfig, ModelConfig, WorkerConfig
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy
from raflora.worker.site_state import egress

POLICY = PrivacyPolicy(epsilon=8.0, delta=1e-4)
FIRST = Task(
    kind=TaskKind.TRAIN,
    round=1,
    attempt=1,
    lease_token=1,
    lora_rank=8,
    scaling=1.0,
    adapter=Blob("a" * 64, 100),
    plan=replace(PLAN, local_steps=10),
    manifest_digest="b" * 64,
    num_rounds=3,
)
NUM_EXAMPLES = 40


def trained(folder: Path, *rounds: int, policy: PrivacyPolicy = POLICY, num_rounds: int = 3) -> list[float]:
    """Spend the budget for the given rounds, and return the total epsilon after each."""
    tasks = [replace(FIRST, round=number, num_rounds=num_rounds) for number in rounds]
    return [spend(folder, policy, task, NUM_EXAMPLES, "2026-12-21T20:00:00+00:00")[1].epsilon for task in tasks]


def test_the_budget_is_divided_among_the_rounds_announced_and_ends_with_them(tmp_path: Path) -> None:
    spent = trained(tmp_path, 1, 2, 3)
    assert spent == sorted(spent)
    assert 7.5 < spent[-1] <= 8.0
    assert len({training.noise for training in trainings_in(tmp_path)}) == 1
    with pytest.raises(PolicyRefused, match=r"round 4 is not trained: the privacy budget is used up \(epsilon 8 in 3"):
        trained(tmp_path, 4, num_rounds=6)
    assert len(trainings_in(tmp_path)) == 3


def test_a_retrained_round_is_charged_again(tmp_path: Path) -> None:
    """After a crash it is unknown whether the update was sent, so later rounds get more noise."""
    trained(tmp_path, 1, 1, 2, 3)
    costs = [training.cost for training in trainings_in(tmp_path)]
    assert len(costs) == 4
    assert compute_epsilon(costs, 1e-4) <= 8.0
    assert costs[-1].noise > costs[0].noise


def test_a_budget_can_be_kept_for_rounds_that_are_not_announced_yet(tmp_path: Path) -> None:
    policy = POLICY.model_copy(update={"rounds": 6})
    assert trained(tmp_path, 1, 2, 3, policy=policy)[-1] < 7.0
    assert trained(tmp_path, 4, 5, 6, policy=policy, num_rounds=6)[-1] <= 8.0


def test_without_a_number_of_rounds_nothing_is_trained(tmp_path: Path) -> None:
    with pytest.raises(PolicyRefused, match=r"set policy\.privacy\.rounds"):
        trained(tmp_path, 1, num_rounds=0)
    assert not (tmp_path / FILE).exists()


def test_a_smaller_budget_counts_what_was_spent_under_a_larger(tmp_path: Path) -> None:
    trained(tmp_path, 1, 2, 3)
    with pytest.raises(PolicyRefused, match="used up"):
        trained(tmp_path, 1, policy=PrivacyPolicy(epsilon=4.0, delta=1e-4))


@pytest.mark.parametrize(
    "content", ["", "{", "[]", '{"format": 2, "trainings": []}', '{"format": 1, "trainings": [{}]}']
)
def test_an_unreadable_ledger_is_not_treated_as_empty(tmp_path: Path, content: str) -> None:
    (tmp_path / FILE).write_text(content)
    with pytest.raises(LedgerDamaged, match="count the whole epsilon as spent"):
        trained(tmp_path, 1)


def left(folder: Path, *, masked: bool = False, marked: bool = True) -> None:
    """Record the latest training's update as sent; with `marked`, in this version's format."""
    newest = trainings_in(folder)[-1]
    words = egress.MASKED_PRIVATE if masked else egress.PRIVATE
    digest = sha256(newest.mark.encode()).hexdigest()
    update = egress.EgressEntry("update", newest.round, newest.attempt, digest, words=words)
    egress.record(folder, replace(update, training=newest.mark if marked else ""), time=newest.time)


@pytest.mark.parametrize(("masked", "marked"), [(False, True), (True, True), (False, False), (True, False)])
def test_a_missing_or_outdated_ledger_does_not_restore_the_budget(tmp_path: Path, masked: bool, marked: bool) -> None:
    trained(tmp_path, 1)
    left(tmp_path, masked=masked, marked=marked)
    older = (tmp_path / FILE).read_bytes()
    trained(tmp_path, 2)
    left(tmp_path, masked=masked, marked=marked)
    newest = (tmp_path / FILE).read_bytes()

    (tmp_path / FILE).unlink()
    with pytest.raises(LedgerDamaged, match=r"lists 0 trainings, but not those of 2 private updates"):
        trained(tmp_path, 3)
    (tmp_path / FILE).write_bytes(older)
    with pytest.raises(LedgerDamaged, match=r"lists 1 trainings, but not those of 1 private updates"):
        trained(tmp_path, 3)
    with pytest.raises(LedgerDamaged, match=r"set policy\.privacy\.epsilon to the additional budget that you allow"):
        report_on(tmp_path, POLICY)

    (tmp_path / FILE).write_bytes(newest)
    assert trained(tmp_path, 3)


def test_the_ledger_of_another_worker_is_rejected(tmp_path: Path) -> None:
    mine = tmp_path / "mine"
    other = tmp_path / "other"
    for folder in (mine, other):
        folder.mkdir()
    trained(mine, 1)
    left(mine)
    spend(other, POLICY, FIRST, 2 * NUM_EXAMPLES, "2026-12-21T20:00:00+00:00")
    (mine / FILE).write_bytes((other / FILE).read_bytes())
    with pytest.raises(LedgerDamaged, match="another worker's"):
        trained(mine, 2)


def test_an_update_recorded_twice_after_a_crash_counts_as_one_training(tmp_path: Path) -> None:
    trained(tmp_path, 1)
    left(tmp_path)
    left(tmp_path)
    with (tmp_path / egress.REPORT).open("a") as file:
        file.write('{"kind": "upd')
    assert trained(tmp_path, 2)


def test_the_stricter_of_two_policies_is_the_more_private() -> None:
    one = PrivacyPolicy(epsilon=8, delta=1e-4, metrics="exact", num_examples="exact")
    other = PrivacyPolicy(epsilon=3, metrics="rounded", rounds=20)
    both = stricter(SitePolicy(privacy=one), SitePolicy(privacy=other))
    assert both.privacy == PrivacyPolicy(epsilon=3, delta=1e-4, metrics="rounded", rounds=20)
    assert stricter(SitePolicy(privacy=one), SitePolicy()).privacy == one


def test_values_outside_the_budget_are_reported_as_the_policy_specifies() -> None:
    exact, rounded, withheld = (
        SitePolicy(privacy=PrivacyPolicy(epsilon=8, metrics=how, num_examples="exact" if how == "exact" else "rounded"))
        for how in ("exact", "rounded", "withheld")
    )
    assert [reported_examples(policy, 1387) for policy in (SitePolicy(), exact, rounded)] == [1387, 1387, 1300]
    assert [reported_examples(rounded, few) for few in (0, 7, 42, 109)] == [0, 7, 42, 100]
    metrics = {"accuracy": 0.8349, "eval_loss": 1.2345}
    assert [reported_metrics(policy, metrics) for policy in (SitePolicy(), exact, rounded, withheld)] == [
        metrics,
        metrics,
        {"accuracy": 0.83, "eval_loss": 1.2},
        {},
    ]


def test_reported_values_depend_only_on_the_rounded_number_of_records() -> None:
    policy = SitePolicy(privacy=PrivacyPolicy(epsilon=8))
    by_epochs = replace(FIRST, plan=replace(PLAN, local_steps=0, local_epochs=1.0, batch_size=1))
    evaluation = replace(FIRST, kind=TaskKind.EVALUATE)
    for few, many in ((130, 139), (1300, 1399)):
        assert claim_of(policy, few) == claim_of(policy, many)
        for task in (by_epochs, evaluation):
            steps = [reported_progress(policy, task, Progress("training", 7, total)) for total in (few, many)]
            assert steps == [Progress("training")] * 2
    assert reported_speed(policy, 137.21) == 140.0
    assert reported_progress(policy, FIRST, Progress("training", 7, 10)) == Progress("training", 7, 10), (
        "same for all sites"
    )

    exact = SitePolicy(privacy=PrivacyPolicy(epsilon=8, num_examples="exact"))
    for open_policy in (exact, SitePolicy()):
        assert reported_progress(open_policy, by_epochs, Progress("training", 7, 137)) == Progress("training", 7, 137)
        assert reported_speed(open_policy, 137.21) == 137.21


def settings(**more: object) -> WorkerConfig:
    policy = SitePolicy(privacy=POLICY)
    return WorkerConfig.model_validate(
        {"rank": 1, "model": ModelConfig(path="m"), "data": DataConfig(train="x.csv"), "policy": policy, **more}
    )


def test_settings_that_dp_sgd_cannot_protect_stop_the_worker() -> None:
    assert not with_policy_file(settings()).policy.may_send_metrics
    with pytest.raises(ConfigError, match=r"set data\.packing = false"):
        with_policy_file(settings(data=DataConfig(train="x.csv", packing=True)))
    with pytest.raises(ConfigError, match=r"remove \[launch\]"):
        with_policy_file(settings(launch=LaunchConfig(processes=2)))


KILLED_AT_EVERY_STEP = """
import os, sys
from pathlib import Path
from raflora.common.system.failpoints import arm_as_planned
from raflora.worker.agent.messages import Blob, Task, TaskKind
from raflora.worker.agent.privacy.ledger import spend
from raflora.worker.policy_config import PrivacyPolicy
from raflora.common.lora.training_plan import TrainingPlan

folder, plan = Path(sys.argv[1]), TrainingPlan(0.01, 10, 0.0, 4, 0.0, 1.0, 0, 1)
task = Task(TaskKind.TRAIN, 1, 1, 1, 8, 1.0, Blob("a" * 64, 100), plan, "b" * 64, num_rounds=50)
for step in range(1, 100):
    pid = os.fork()
    if pid == 0:
        arm_as_planned(f"kill@{step}")
        spend(folder, PrivacyPolicy(epsilon=8, delta=1e-4), task, 40, "now")
        with (folder / "begun").open("a") as file:
            file.write("training\\n")
        os._exit(0)
    status = os.waitpid(pid, 0)[1]
    print(step, (folder / "privacy.json").read_text().count('"time"') if (folder / "privacy.json").exists() else 0)
    if status == 0:
        break
"""


def test_training_never_starts_without_a_ledger_entry_wherever_the_process_is_killed(tmp_path: Path) -> None:
    command = [sys.executable, "-c", KILLED_AT_EVERY_STEP, str(tmp_path)]
    said = subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stdout
    counts = [int(line.split()[1]) for line in said.splitlines()]
    assert len(counts) > 5, "the process was killed at several steps"
    assert counts == sorted(counts), "no entry is ever lost"
    assert (tmp_path / "begun").read_text() == "training\n"
    known = trainings_in(tmp_path)
    assert len(known) == counts[-1] > 1, "a training that was recorded and then killed counts too"


@pytest.mark.parametrize("steps", [10, 200])
def test_announcing_fewer_rounds_does_not_spend_the_budget_faster(tmp_path: Path, steps: int) -> None:
    before = trained(tmp_path, 1, 2, num_rounds=12)
    last = replace(FIRST, round=3, num_rounds=3, plan=replace(FIRST.plan, local_steps=steps))
    privacy, spent, _ = spend(tmp_path, POLICY, last, NUM_EXAMPLES, "2026-12-21T20:00:00+00:00")
    assert privacy.noise >= trainings_in(tmp_path)[0].noise
    assert spent.epsilon < before[1] + before[0] < POLICY.epsilon
