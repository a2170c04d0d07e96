"""Noised sums: the discrete noise, its division among sites, the ledger that pays for it, and the head's exchanges."""

import json
import math
from dataclasses import replace
from itertools import combinations

import numpy as np
import pytest
from ledger_entries import trainings_in
from rounds import after, founded, joins

from raflora.common.errors import InvalidRequest
from raflora.common.lora.adapter import CORE, Adapter
from raflora.common.lora.codec import MAX_MAGNITUDE
from raflora.common.lora.head_statistics import OutputLayer
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.privacy import scores
from raflora.common.privacy.head_sums import Whitening
from raflora.common.privacy.noise import discrete_gaussian, honest_members, noise_part, with_noise
from raflora.common.privacy.queries import Query, SumRequest, head_size
from raflora.common.recipe.versions import LATEST, recipe_named
from raflora.common.secure_aggregation.roster import Member, threshold_of
from raflora.common.secure_aggregation.wide_sum import STEP
from raflora.common.tasks import Target
from raflora.coordinator.aggregation import private_head
from raflora.coordinator.federation.requests import AbortRound, Resume
from raflora.coordinator.federation.rounds import Kind
from raflora.coordinator.global_adapter.merging import MAX_SHARE
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.messages import Blob, Task, TaskKind
from raflora.worker.agent.privacy.ledger import FILE, spend
from raflora.worker.agent.privacy.report import report_on
from raflora.worker.agent.privacy.spending import NoisedSumBudget
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.site.privacy_units import Units, split_independently
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy
from raflora.worker.readers.rows import DataError, Row

BUDGET = PrivacyPolicy(epsilon=8)
TASK = Task(TaskKind.TRAIN, 1, 1, 1, 4, 1.0, Blob("", 0), TrainingPlan(0.01, 2, 0, 8, 0, 1, 0, 0), "m", num_rounds=4)


def member(name, noise=1.0, shares=True, organisation=""):
    return Member(name, organisation or name, 1, 10, 1.0, b"", b"", True, noise, shares)


def release(folder, query, share, policy=BUDGET, **data):
    site = {"model": ModelConfig(path="m"), "data": DataConfig(train="t", **data), "policy": SitePolicy(privacy=policy)}
    return NoisedSumBudget(WorkerConfig(state_dir=folder, **site), TASK, SumRequest(query, share), 500)


def pay(folder, query, share, key="", **settings):
    made = release(folder, query, share, **settings)
    return made.charge(replace(made.planned(), sum_key=key))


def test_the_samples_have_the_probabilities_of_a_discrete_gaussian():
    drawn = discrete_gaussian(100_000, 1.5, b"seed")
    values = np.arange(-8, 9)
    exact = np.exp(-(values**2) / 4.5) / np.exp(-(values**2) / 4.5).sum()
    assert np.equal.outer(values, drawn).mean(axis=1) == pytest.approx(exact, abs=0.005)


def test_noise_lies_on_the_grid_and_follows_from_its_seed():
    one, again, other = (with_noise(np.full(20_000, 1 / 3), 4.0, seed) for seed in (b"a", b"a", b"b"))
    assert (one / STEP == np.rint(one / STEP)).all()
    assert (one == again).all()
    assert (one.mean(), one.std(), np.corrcoef(one, other)[0, 1]) == pytest.approx((1 / 3, 2.0, 0.0), abs=0.05)


@pytest.mark.parametrize(("sites", "honest"), [(3, 3), (4, 2), (10, 4), (50, 18)])
def test_a_site_relies_only_on_those_that_are_surely_honest_and_present(sites, honest):
    members = [member(f"{n}") for n in range(sites)]
    honest -= sites == 3  # any one other organization may collude
    assert honest_members(members, "0") == honest
    assert noise_part(members, members[0]) == pytest.approx(max(1 / honest, 1 / 4) if sites > 3 else 2 / 3)


def test_one_organization_with_many_workers_counts_as_one_colluder():
    members = [member(f"{n}", organisation="big" * (n > 3)) for n in range(10)]
    assert noise_part(members, members[0]) == 1.0


@pytest.mark.parametrize("seed", range(20))
def test_every_sum_that_can_be_unmasked_has_the_noise_that_each_member_needs(seed):
    drawn = np.random.default_rng(seed)
    size = int(drawn.integers(3, 9))
    members = [member(f"{n}", float(drawn.choice([0, 1, 1, 3])), bool(drawn.random() < 0.8)) for n in range(size)]
    parts = {each: noise_part(members, each) for each in members}
    for arrived in combinations(members, threshold_of(size)):
        for honest in combinations(arrived, len(arrived) - (size - 1) // 3):
            assert sum(parts[each] for each in honest) >= max(each.noise for each in honest) ** 2 - 1e-9


def test_the_shares_spend_the_whole_budget_and_nothing_more(tmp_path):
    for query, share in (Query.MEAN, 0.1), (Query.CLASSES, 0.5), (Query.GRADIENTS, 0.5), (Query.GRADIENTS, 1.0):
        pay(tmp_path, query, share)
    assert 7.9 < report_on(tmp_path, BUDGET).spent <= 8
    with pytest.raises(PolicyRefused, match="the privacy budget is used up"):
        pay(tmp_path, Query.GRADIENTS, 1.0)
    pay(tmp_path, Query.TEST, 1.0)
    assert report_on(tmp_path, BUDGET).spent <= 8, "no test record is a training record"


@pytest.mark.parametrize("change", [{"holdout": 0.5}, {"label_column": "y"}, {"group_by": "path"}, {"test": "file"}])
def test_another_split_shares_the_budget_of_the_training_records(tmp_path, change):
    first = pay(tmp_path, Query.GRADIENTS, 0.9)
    assert pay(tmp_path, Query.TEST, 1.0, **change).noise == pytest.approx(3 * first.noise, rel=0.05)


def test_fewer_rounds_do_not_lower_the_noise(tmp_path):
    assert pay(tmp_path, Query.GRADIENTS, 0.1).noise == pay(tmp_path, Query.GRADIENTS, 1.0).noise


def test_a_sum_is_paid_for_once_and_a_stale_plan_cannot_overspend(tmp_path):
    stale = release(tmp_path, Query.MEAN, 0.9)
    planned = stale.planned()
    assert pay(tmp_path, Query.MEAN, 0.5, "key") == pay(tmp_path, Query.MEAN, 0.5, "key")
    with pytest.raises(PolicyRefused, match="used up"):
        stale.charge(planned)
    assert len(trainings_in(tmp_path)) == 1


def test_the_report_states_both_guarantees_of_shared_noise(tmp_path):
    made = release(tmp_path, Query.CLASSES, 1.0)
    made.charge(replace(planned := made.planned(), own_noise=planned.noise / math.sqrt(2)))
    report = report_on(tmp_path, BUDGET)
    assert (report.shares_noise, round(report.spent), round(report.spent_alone)) == (True, 8, 12)


def test_the_first_entry_fixes_the_unit_and_an_old_one_keeps_its_fields(tmp_path):
    spend(tmp_path, BUDGET, replace(TASK, num_rounds=400), 500, "then")
    assert len(json.loads((tmp_path / FILE).read_bytes())["trainings"][0]) == 11
    assert not pay(tmp_path, Query.MEAN, 0.1, group_column="patient").per_person
    (tmp_path / FILE).unlink()
    assert pay(tmp_path, Query.MEAN, 0.1, group_column="patient").per_person
    with pytest.raises(PolicyRefused, match="per person"):
        pay(tmp_path, Query.MEAN, 0.1)


def test_nobody_moves_another_person_across_the_split(tmp_path):
    config = DataConfig(train="t", group_column="patient", holdout=0.3)
    rows = [Row(f"{n}", tmp_path, {"text": f"t{n}", "patient": f"p{n % 50}"}) for n in range(200)]

    def tested(some):
        return {row.where for row in split_independently(some, [], config, ["text"])[1]}

    assert 30 < len(whole := tested(rows)) < 90
    assert tested(rows[:70:-1]) == {name for name in whole if int(name) > 70}
    assert whole == {f"{(int(name) + 50) % 200}" for name in whole}
    with_file = config.model_copy(update={"test": "file"})
    assert split_independently(rows[:10], rows[55:65], with_file, ["text"])[1] == rows[60:65]
    without_groups = DataConfig(train="t", test="t")
    assert split_independently(rows[:10], rows[5:15], without_groups, ["text"])[1] == rows[10:15]
    with pytest.raises(DataError, match="max_examples"):
        split_independently(rows, [], config.model_copy(update={"max_examples": 9}), ["text"])


def test_a_unit_holds_the_parts_of_a_record_and_the_records_of_a_person():
    units = Units(records=(0, 0, 1, 3, 4), groups=("ada", None, "bob", "ada", None))
    assert units.of(5, per_person=False) == [[0, 1], [2], [3], [4]]
    assert units.of(5, per_person=True) == [[0, 1, 3], [2], [4]]


@pytest.mark.parametrize("records", [30, 600])
def test_the_interval_of_a_noised_score_covers_the_true_score(records):
    drawn = np.random.default_rng(0)
    covered = 0
    for _ in range(400):
        right = drawn.binomial(records, [0.9, 0.6])
        counts = np.stack([right, records - right], axis=1).ravel() + 4 * drawn.standard_normal(4)
        found = scores.noised_metrics([*counts, 16.0], "sequence-classification", ("a", "b"))
        covered += found[scores.LOW] <= 0.75 <= found[scores.HIGH]
    assert 0.92 < covered / 400 < 0.995


@pytest.mark.parametrize("content", [b"abc", bytes(20), np.full(4, np.nan, "<f4").tobytes()])
def test_a_malformed_whitening_is_rejected(content):
    with pytest.raises(InvalidRequest, match="not a whitening"):
        Whitening.from_bytes(content, 4)


@pytest.mark.parametrize("has_bias", [True, False])
def test_sums_of_pure_noise_never_give_a_head_that_counts_as_diverged(has_bias):
    layer = OutputLayer("head", 2, 16, has_bias)
    recipe = recipe_named(LATEST)
    largest = []

    def noise(query):
        return private_head.read_sum(generator.normal(0, 30, head_size(query, layer)), 900, query, layer)

    for seed in range(50):
        generator = np.random.default_rng(seed)
        used = private_head.whitening(noise(Query.MOMENTS), private_head.centering(noise(Query.MEAN)), recipe)
        found = private_head.with_private_head(
            Adapter({}, {"layer" + CORE: np.zeros((1, 1), np.float32)}),
            *(layer, noise(Query.CLASSES), used),
            target=Target.CLASS,
            recipe=recipe,
        )
        largest += [np.abs(values).max() for values in found.tensors.values()]
    assert 100 < max(largest) <= MAX_SHARE * MAX_MAGNITUDE


def test_a_private_head_is_tried_again_and_never_trained_instead():
    start = founded(exchanges_statistics=True, epsilon=8.0, head_queries=("mean", "classes"), min_clients=1)
    join = joins("ada")
    state = after(replace(join, profile=replace(join.profile, sends_statistics=True)), start=start)
    for attempt in 1, 2, 3:
        assert (state.open.kind, state.open.attempt, state.head_query) == (Kind.STATISTICS, attempt, "mean")
        state = after(AbortRound(0, "no luck"), start=state)
    assert (state.is_paused, state.head.is_trained) == (True, False)
    assert state.pause_reason == "the private head cannot be computed: no luck"
    assert after(Resume(), start=state).open.kind is Kind.STATISTICS
