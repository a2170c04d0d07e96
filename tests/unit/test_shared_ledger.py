"""Ledgers that several workers share, and the noised counts in them."""

import statistics
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from raflora.cli.support.multi_worker import _with_shared_ledgers
from raflora.common.errors import ConfigError
from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.messages import Blob, Task, TaskKind
from raflora.worker.agent.privacy.counts import noised_counts
from raflora.worker.agent.privacy.ledger import (
    FILE,
    LedgerDamaged,
    LedgerEntry,
    entries_in,
    share_ledger,
    spend,
    unit_of_ledger,
)
from raflora.worker.agent.privacy.report import report_on
from raflora.worker.agent.privacy.shared_ledger import set_up_ledger
from raflora.worker.agent.privacy.units import settings_digest
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy
from raflora.worker.site_state import egress
from raflora.worker.site_state.egress import CLAIMS_BUDGET
from raflora.worker.trainer_protocol import Loaded

BUDGET = PrivacyPolicy(epsilon=8, rounds=8)
TASK = Task(TaskKind.TRAIN, 1, 1, 1, 4, 1.0, Blob("", 0), TrainingPlan(0.01, 2, 0, 8, 0, 1, 0, 0), "m")
LOADED = Loaded("", (), (), 9000, "cpu", 0, 1000, num_records=(9000, 1000), num_groups=(3000, 300))


def site(folder, name="a", **data):
    (folder / name).mkdir(exist_ok=True)
    config = DataConfig(train=str(folder / "notes.csv"), **data)
    policy = SitePolicy(privacy=BUDGET)
    return WorkerConfig(state_dir=folder / name, model=ModelConfig(path="m"), data=config, policy=policy)


def test_workers_that_spend_at_once_lose_no_entry(tmp_path):
    folders = [site(tmp_path, name).state_dir for name in "abc"]
    for folder in folders[1:]:
        spend(folder, BUDGET, replace(TASK, manifest_digest=folder.name), 500, "before")
    share_ledger(folders[2], folders[1] / FILE)
    share_ledger(folders[1], folders[0] / FILE)
    share_ledger(folders[0], folders[2] / FILE)  # which is its own by now
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda folder: spend(folder, BUDGET, TASK, 500, folder.name), folders * 2))
    assert [len(entries_in(folder)) for folder in folders] == [8] * 3
    assert 7.7 < report_on(folders[2], BUDGET).spent <= 8
    (folders[0] / FILE).unlink()
    with pytest.raises(LedgerDamaged, match=r"the shared privacy ledger .* is missing"):
        entries_in(folders[2])


def test_one_service_shares_the_ledger_of_the_same_data(tmp_path):
    workers = {name: site(tmp_path, name) for name in "abcd"}
    workers["c"] = workers["c"].model_copy(update={"privacy_ledger": "own"})
    workers["d"] = workers["d"].model_copy(update={"data": DataConfig(train="other.csv")})
    spend(tmp_path / "b", BUDGET, TASK, 500, "before")
    shared = [config.privacy_ledger for config in _with_shared_ledgers(workers).values()]
    assert shared == [tmp_path / "b" / FILE, None, "own", None]
    spend(tmp_path / "a", BUDGET, TASK, 500, "before")
    with pytest.raises(ConfigError, match="their epsilons add up"):
        _with_shared_ledgers(workers)


def test_workers_that_are_started_separately_share_the_budget_of_their_data(tmp_path):
    workers = [site(tmp_path, name) for name in "abc"]
    separate = site(tmp_path, "d").model_copy(update={"privacy_ledger": "own"})
    with ThreadPoolExecutor() as threads:
        list(threads.map(set_up_ledger, [separate, *workers]))
    for number, config in enumerate(workers):
        spend(config.state_dir, BUDGET, replace(TASK, manifest_digest=str(number)), 500, "now")
        set_up_ledger(config)  # a restart
    assert [len(entries_in(config.state_dir)) for config in (*workers, separate)] == [3, 3, 3, 0]

    earlier = site(tmp_path, "e")
    spend(earlier.state_dir, BUDGET, TASK, 500, "before")
    with pytest.raises(ConfigError, match="their epsilons add up"):
        set_up_ledger(earlier)


def test_among_abandoned_folders_only_a_worker_that_has_spent_counts(tmp_path):
    for number in range(8):
        set_up_ledger(site(tmp_path, f"abandoned-{number}"))
    running, new, second = (site(tmp_path, name) for name in "abc")
    spend(running.state_dir, BUDGET, TASK, 500, "before")
    set_up_ledger(running)
    set_up_ledger(new)
    assert [len(entries_in(tmp_path / name)) for name in ("a", "b", "abandoned-0")] == [1, 1, 0]
    spend(second.state_dir, BUDGET, TASK, 500, "before")
    with pytest.raises(ConfigError, match=f'add up; set privacy_ledger = "{running.state_dir / FILE}"'):
        set_up_ledger(second)


def test_a_count_has_the_noise_that_the_ledger_says_and_is_drawn_once_per_data(tmp_path):
    errors = []
    for number in range(40):
        config = site(tmp_path, f"site-{number}", group_column="patient_id")
        counts = noised_counts(config, LOADED, "now")
        train, test = entries_in(config.state_dir)
        errors += [(counts.train - 3000) / train.noise, (counts.test - 300) / test.noise]
    assert 0.5 < statistics.stdev(errors) < 1.5, "six standard errors"
    assert noised_counts(config, replace(LOADED, num_groups=(2999, 300)), "after an opt-out") == counts
    (tmp_path / "notes.csv").write_text("other data")
    assert noised_counts(config, replace(LOADED, num_groups=(6000, 600)), "later").train > 5000
    for _ in range(8):
        spend(config.state_dir, BUDGET, TASK, counts.train, "later")
    assert report_on(config.state_dir, BUDGET).spent <= 8


def test_a_site_that_has_told_rounded_counts_goes_on(tmp_path):
    config = site(tmp_path)
    egress.record(config.state_dir, egress.EgressEntry("join", words=CLAIMS_BUDGET), time="then")
    assert noised_counts(config, LOADED, "now") is None
    assert (
        "the number of this site's records, which was sent without noise"
        in report_on(config.state_dir, BUDGET).not_covered
    )


def test_a_noised_count_does_not_raise_delta(tmp_path):
    noised_counts(site(tmp_path), LOADED, "now")
    assert spend(tmp_path / "a", BUDGET, TASK, 1, "later")[1].delta == 1e-5


def test_the_unnamed_groups_of_an_earlier_release_count_as_persons_only_under_the_same_settings(tmp_path):
    visits = site(tmp_path, group_column="visit_id")
    patients = site(tmp_path, group_column="patient_id")
    for then, kind in ((visits, "group"), (patients, "person")):
        entry = LedgerEntry("", "m", 1, 1, 5.0, 1.0, 1.0, 1, 99, 8, 1e-5, True, "mean", settings_digest(then.data))
        assert unit_of_ledger([entry], patients).kind == kind


@pytest.mark.parametrize("column", ["visit_id", "author_id"])
def test_a_budget_per_visit_or_author_does_not_become_one_per_patient(column, tmp_path):
    noised_counts(site(tmp_path, group_column=column), LOADED, "now")
    with pytest.raises(PolicyRefused, match=f"the privacy ledger is per .*{column}"):
        unit_of_ledger(entries_in(tmp_path / "a"), site(tmp_path, group_column="patient_id"))
