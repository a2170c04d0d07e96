"""The differential privacy forecast of `raflora plan`, checked against measurements and hand calculations."""

import json
import math
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
from plans import LLAMA, SMALL, STEP, config_of, site, told_plan

from benchmarks.private_picture import RESULTS, costs_in, measured
from raflora.cli.main import main
from raflora.cli.planning.dp_forecast import CORE, PrivateForecast, forecast_private, noise_multipliers, signal_to_noise
from raflora.cli.planning.inputs import PlanInputs
from raflora.worker.agent.privacy.accounting import noise_for
from raflora.worker.policy_config import PrivacyPolicy

pytestmark = pytest.mark.search

SITES = tuple(site(name, 8, 1170) for name in "abcde")


def forecast(records: list[int], epsilon: float = 8.0, **changes: Any) -> PrivateForecast:
    sites = tuple(site(f"site-{place}", 8, count) for place, count in enumerate(records))
    found = forecast_private(
        PlanInputs(config_of(**changes), SMALL, LLAMA, STEP, sites), PrivacyPolicy(epsilon=epsilon), len(sites)
    )
    assert found is not None
    return found


def test_the_estimate_is_near_every_federation_that_was_measured() -> None:
    off = []
    for found in measured():
        sites, epsilon, batch, steps, _ = found.kind
        training = {"training__batch_size": batch, "training__local_steps": steps // 10}
        off.append(abs(forecast([found.records] * sites, epsilon, **training).batches[0].gain_kept - found.kept))
    assert len(off) == 22
    assert max(off) < 0.1
    assert sum(off) / len(off) < 0.05


@pytest.mark.parametrize("epsilon", [0.5, 3.0, 20.0])
@pytest.mark.parametrize(("batch", "rounds"), [(8, 3), (64, 30), (512, 1)])
def test_the_noise_is_the_one_that_a_site_will_add(batch: int, rounds: int, epsilon: float) -> None:
    steps = {records: rounds * -(-records // batch) for records in (90, 130, 170, 260, 511, 513, 700, 6000, 50_000)}
    for records, found in noise_multipliers(PrivacyPolicy(epsilon=epsilon), batch, steps).items():
        rate = min(1.0, batch / records)
        exact = noise_for(epsilon, 1 / (10 * records), spent=(), planned=[(rate, steps[records])])
        assert found == pytest.approx(exact, rel=0.1), records


def test_more_records_sites_or_epsilon_keep_more_of_the_gain_up_to_all_of_it() -> None:
    usual = forecast([1000] * 4).batches[0].gain_kept
    assert forecast([3000] * 4).batches[0].gain_kept > usual
    assert forecast([1000] * 16).batches[0].gain_kept > usual
    assert forecast([1000] * 4, epsilon=2).batches[0].gain_kept < usual
    assert 0.95 < forecast([10**9] * 4, training__batch_size=4096).batches[0].gain_kept <= 1.0
    assert 0.0 <= forecast([1] * 2, epsilon=1e-3).batches[0].gain_kept < 0.01


def test_a_larger_batch_is_proposed_as_long_as_it_is_worth_its_time() -> None:
    found = forecast([20_000] * 3, training__batch_size=16, training__local_steps=10)
    assert [(batch.size, batch.local_epochs) for batch in found.batches] == [(16 << n, 0.0) for n in range(9)]
    assert found.batches[0].gain_kept < found.best.gain_kept
    assert 16 < found.best.size < 4096


def test_a_larger_batch_keeps_the_steps_where_epochs_are_counted() -> None:
    training = {"training__batch_size": 50, "training__local_steps": 0, "training__local_epochs": 1.0}
    found = forecast([2000], **training).batches[2]
    assert (found.size, found.local_epochs) == (200, 4.0)
    steps = {"training__batch_size": 200, "training__local_steps": 40}
    assert found.gain_kept == forecast([2000], **steps).batches[0].gain_kept


def test_no_batch_size_is_proposed_that_secure_aggregation_would_reject() -> None:
    masked = {"aggregation__method": "raflora-factors", "aggregation__masked": True}
    found = forecast([300, 5000, 5000], training__batch_size=25, rounds__quorum=3, **masked)
    assert [batch.size for batch in found.batches] == [25, 50], "300 records fill three batches of 100"


def test_a_privacy_budget_spread_over_more_rounds_keeps_less_gain() -> None:
    inputs = PlanInputs(config_of(), SMALL, LLAMA, STEP, tuple(site(name, 8, 2000) for name in "abc"))
    usual, longer = (forecast_private(inputs, PrivacyPolicy(epsilon=8.0, rounds=rounds), 3) for rounds in (None, 100))
    assert usual is not None
    assert longer is not None
    assert usual.batches[0].noise < longer.batches[0].noise
    assert usual.batches[0].gain_kept > longer.batches[0].gain_kept


def test_a_plan_reports_the_expected_gain_and_a_better_batch_size(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    told = told_plan(tmp_path, capsys, "--site a=8:4000 --site b=8:4000 --epsilon 8", training__batch_size=16)
    assert "With epsilon 8 at every site, expect about " in told
    assert "with training.batch_size = " in told
    arguments = ["plan", str(tmp_path / "federation.toml"), "--sites", "8x3", "--examples", "4000", "--format", "json"]
    assert main([*arguments, "--epsilon", "8"]) == 0
    private = json.loads(capsys.readouterr().out)["privacy"]
    assert private["batches"][0].keys() >= {"batch_size", "noise_least", "gain_kept", "training_seconds_round"}
    assert main(arguments) == 0
    assert json.loads(capsys.readouterr().out)["privacy"] is None


def test_the_privacy_budget_can_come_from_the_worker_settings(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "worker.toml").write_text(
        '[data]\ntrain = "a.csv"\n[model]\npath = "b"\n[policy.privacy]\nepsilon = 3\n'
    )
    told = told_plan(tmp_path, capsys, f"--sites 8x3 --examples 4000 --worker {tmp_path / 'worker.toml'}")
    assert "With epsilon 3 at every site" in told


def test_the_curve_of_core_matrices_is_the_fit_to_their_measurements() -> None:
    midpoints = []
    for cost in costs_in(RESULTS / "private.csv", "core"):
        sites, epsilon, batch, steps, _ = cost.kind
        noise = noise_multipliers(PrivacyPolicy(epsilon=epsilon), batch, {cost.records: steps})
        snr = signal_to_noise([cost.records] * sites, batch, {cost.records: steps}, noise)
        kept = min(max(cost.kept, 0.02), 0.98)
        midpoints.append(math.log(snr) - math.log(kept / (1 - kept)) / CORE.steepness)
    assert CORE.half_kept_at == pytest.approx(math.exp(fmean(midpoints)), rel=1e-4)


def test_core_matrices_keep_more_of_the_gain_than_lora_factors() -> None:
    steps = (STEP, replace(STEP, trains_core=True))
    budget = PrivacyPolicy(epsilon=8.0)
    lora, core = (forecast_private(PlanInputs(config_of(), SMALL, LLAMA, step, SITES), budget, 5) for step in steps)
    assert core.batches[0].gain_kept > lora.batches[0].gain_kept


def test_the_privacy_estimate_excludes_a_core_matrix_trained_beside_slices(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    told = told_plan(tmp_path, capsys, "--sites 8x3 --examples 4000 --epsilon 8", adapter__core=True)
    assert "a site with a privacy budget trains only its rank slice" in " ".join(told.split())


@pytest.mark.parametrize(
    ("flags", "why"),
    [("--delta 1e-5", "--delta requires --epsilon"), ("--epsilon 101", "epsilon"), ("--epsilon 8 --delta 2", "delta")],
)
def test_an_invalid_privacy_budget_is_rejected(
    flags: str, why: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    told_plan(tmp_path, capsys, "--sites 8x3")
    assert main(["plan", str(tmp_path / "federation.toml"), *flags.split()]) == 2
    assert why in capsys.readouterr().err


def test_without_a_number_of_records_the_plan_explains_why_there_is_no_estimate(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    told = told_plan(tmp_path, capsys, "--sites 8x3 --epsilon 8")
    assert "The privacy estimate needs the number of records: pass --examples" in told
    assert "With epsilon" not in told
