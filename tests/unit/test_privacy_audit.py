"""An empirical audit of the noised sums: a lower bound on epsilon from canary records, with and without planted bugs.

The auditor knows every other record and the noise of every colluder. It sees many releases with and without the canary
person, tells them apart along the canary's own contribution, and turns Clopper-Pearson bounds on its two error rates
into a lower bound on mu, and so on epsilon (Nasr et al., "Tight auditing of differentially private machine learning").
"""

from dataclasses import replace
from statistics import NormalDist

import numpy as np
import pytest
from scipy.stats import beta
from task_cases import CASES
from tiny_models import PLAN

from raflora.common.lora.core_matrix import initial_cores
from raflora.common.privacy import noise
from raflora.common.privacy.queries import HEAD_QUERIES, Query, SumRequest
from raflora.common.secure_aggregation.roster import Member
from raflora.worker.agent.privacy.accounting import Steps, compute_epsilon
from raflora.worker.agent.privacy.budget import sum_noise
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import load_data
from raflora.worker.trainer.dp.dp_sgd import Mechanism
from raflora.worker.trainer.dp.sums import Summed, clipped_sum
from raflora.worker.trainer.dp.training import train_with_dp_sgd
from raflora.worker.trainer.model.adapter import load_model, write_adapter
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import Privacy

pytestmark = pytest.mark.torch
CLAIM = 3.0
DELTA = 1e-5
TRIALS = 400
OTHERS = [[n] for n in range(4)]
CANARY = [5, 5, 5, 5]  # a person with four records, all alike


def site_of(task, folder):
    case = CASES[task]
    order = replace(case.order(task), trains_core=True)
    model = load_model(ModelConfig(path=str(case.save(folder / "model")), device="cpu", offline=True), order)
    file = str(case.write(folder / "data.jsonl", range(8)))
    columns = {"text_column": "note", "label_column": "mood"} if task == "sequence-classification" else {}
    config = DataConfig(train=file, test=file, **columns)
    preparation = model.task.prepare(model.folder, model.base, model.labels, config)
    write_adapter(model, initial_cores(model.spec, 4, 0), scaling=1.0)
    return model, load_data(config, preparation, seed=0, offline=True).train, preparation.collator


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    return site_of("sequence-classification", tmp_path_factory.mktemp("site"))


def exact(site, query, units, batch=3):
    model, examples, collator = site
    return clipped_sum(model, Summed(examples, units, collator), SumRequest(query, 1.0), batch, lambda *_: None)


def audited_epsilon(without, with_canary, variances):
    """Return the lower bound for releases that hold the noise of honest sites with these variances."""
    shift = with_canary - without
    errors = []
    for world, values in enumerate((without, with_canary)):
        seeds = [[f"{world}/{trial}/{n}".encode() for n in range(len(variances))] for trial in range(TRIALS)]
        zeros = [np.zeros_like(values)] * (len(variances) - 1)
        seen = np.array([sum(map(noise.with_noise, [values, *zeros], variances, each, strict=True)) for each in seeds])
        guesses = (seen - without) @ shift > shift @ shift / 2
        wrong = int(np.sum(guesses != world))
        errors.append(beta.ppf(0.975, wrong + 1, TRIALS - wrong))
    mu = -sum(map(NormalDist().inv_cdf, errors))
    return compute_epsilon([Steps(1 / mu, 1.0, 1)], DELTA) if mu > 0 else 0.0


@pytest.mark.search
@pytest.mark.parametrize("query", list(Query))
def test_the_audit_stays_below_the_claim_and_finds_each_planted_bug(site, query, monkeypatch):
    needed = sum_noise(CLAIM, DELTA, (), 1.0)
    members = [Member(f"{n}", f"{n}", 1, 9, 1.0, b"", b"", True, needed, True) for n in range(10)]
    without = exact(site, query, OTHERS)
    with_canary = exact(site, query, [*OTHERS, CANARY])

    def shared():
        return [noise.noise_part(members, each) for each in members[:4]]  # three dropped out, and three collude

    assert 0.4 * CLAIM < audited_epsilon(without, with_canary, [needed**2]) < CLAIM
    assert 0.4 * CLAIM < audited_epsilon(without, with_canary, shared()) < CLAIM
    assert audited_epsilon(without, with_canary, [(needed / 2) ** 2]) > CLAIM, "half the noise"
    unclipped = exact(site, query, [*OTHERS, *([n] for n in CANARY)])
    assert audited_epsilon(without, unclipped, [needed**2]) > CLAIM, "the person is not clipped"
    monkeypatch.setattr(noise, "MIN_PART", 0.0)
    monkeypatch.setattr(noise, "honest_members", lambda members, _: len(members))
    monkeypatch.setattr(noise, "_promised", lambda member, count: member.noise**2 / count)
    assert audited_epsilon(without, with_canary, shared()) > CLAIM, "noise parts for too many sites"


@pytest.mark.parametrize("task", ["sequence-classification", "token-classification"])
def test_no_unit_moves_a_sum_by_more_than_one_however_the_records_are_batched(task, tmp_path):
    site = site_of(task, tmp_path)
    for query in (*HEAD_QUERIES, Query.GRADIENTS, Query.TEST):
        without = exact(site, query, OTHERS)
        for unit in [4], [4, 5, 6, 7], CANARY:
            moved = exact(site, query, [*OTHERS, unit], batch=2) - without
            assert np.linalg.norm(moved) < 1.0001
            assert moved == pytest.approx(exact(site, query, [unit], batch=8), abs=1e-4)


def test_dp_sgd_clips_a_person_as_one(site, monkeypatch):
    model, examples, collator = site
    lengths = []
    monkeypatch.setattr(
        Mechanism, "put_gradients", lambda _, sums: lengths.append(sum(s.square().sum() for s in sums.values()) ** 0.5)
    )
    for units in [CANARY], [[n] for n in CANARY]:
        options = {
            "privacy": Privacy(1.0, 1e-3, 1.0, 1),
            "collator": collator,
            "options": TrainingOptions(memory_batch=3),
            "units": units,
        }
        train_with_dp_sgd(model, examples, PLAN, report=lambda *_: None, **options)
    assert lengths[0] == pytest.approx(1e-3, rel=1e-3)
    assert lengths[1] > 3e-3
