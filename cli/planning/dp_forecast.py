"""An estimate of a federation's accuracy with DP-SGD at every site and of the best batch size, and its display.

The signal shared by the sites' steps adds up linearly, while their noise grows only with the square root. The
signal-to-noise ratio therefore improves with more steps, larger batches and more sites. The mapping from this ratio to
accuracy is fitted to measurements.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from rich.console import Group, RenderableType
from rich.text import Text

from raflora.cli.planning.cost import slowest_training, weights_of
from raflora.cli.planning.inputs import PlanInputs, PlannedSite
from raflora.cli.support.formatting import NOTHING, human_seconds, named
from raflora.cli.support.output import open_table
from raflora.common.privacy.noise import gaussian_mu
from raflora.common.secure_aggregation.roster import MIN_BATCHES
from raflora.coordinator.config import TrainingConfig
from raflora.coordinator.manifest import num_rounds_of
from raflora.worker.agent.privacy.accounting import MAX_NOISE, MIN_DELTA, MIN_NOISE, noise_for
from raflora.worker.agent.privacy.budget import delta_of
from raflora.worker.policy_config import PrivacyPolicy

PRIVATE_STEP = 1.3  # relative time of a DP-SGD step if no probe measured it (`python -m benchmarks.worker_step`)
LARGEST_BATCH = 4096
FEWEST_RECORDS = 1000  # sites with fewer records lose the most to noise
_MOST_STEPS = 10**9  # per round; larger values are unrealistic
_RECOMPUTE_FACTOR = 2.0  # the exact noise is recomputed whenever the number of records grows by this factor
_MIN_GAIN_PER_DOUBLING = 0.02  # the additional share of the gain that justifies doubling the training time


@dataclass(frozen=True)
class UtilityCurve:
    """A logistic curve from the log signal-to-noise ratio to the share of the accuracy gain that is retained."""

    half_kept_at: float
    steepness: float


# Fitted to docs/results/private.csv and private-settings.csv. tests/unit/test_plan_private.py verifies the fits.
LORA = UtilityCurve(3900.0, 1.2)
CORE = UtilityCurve(2380.541, LORA.steepness)  # of core matrices, whose few results cannot fix a slope


@dataclass(frozen=True)
class Batch:
    """The forecast for one value of training.batch_size, with the number of steps held constant."""

    size: int
    local_epochs: float  # the value that keeps the number of steps; 0 if training.local_steps sets it
    noise: tuple[float, float]  # the smallest and largest noise multiplier among the sites
    gain_kept: float  # share of the accuracy gain achieved without differential privacy
    training_seconds: float  # per round at the slowest site; 0 if unknown


@dataclass(frozen=True)
class PrivateForecast:
    """The forecasts for the planned batch size and larger ones, and the recommended batch size."""

    budget: PrivacyPolicy
    batches: tuple[Batch, ...]
    best: Batch
    small: tuple[str, ...] = ()  # names of sites with fewer than FEWEST_RECORDS


def forecast_private(inputs: PlanInputs, budget: PrivacyPolicy, cohort: int) -> PrivateForecast | None:
    """Forecast the accuracy for each batch size. Returns None if no site's number of records is known."""
    if not any(site.knows_examples for site in inputs.sites):
        return None
    batches = tuple(_batch(inputs, budget, cohort, size) for size in _sizes(inputs))
    best = batches[0]
    for batch in batches[1:]:
        if batch.gain_kept > best.gain_kept + _MIN_GAIN_PER_DOUBLING * math.log2(batch.size / best.size):
            best = batch
    return PrivateForecast(budget, batches, best, small_sites(inputs.sites))


def small_sites(sites: Sequence[PlannedSite]) -> tuple[str, ...]:
    """Return the names of the sites with fewer than FEWEST_RECORDS records."""
    return tuple(s.name for s in sites if s.knows_examples and s.profile.num_examples < FEWEST_RECORDS)


def expected_gain(
    records: Sequence[int],
    batch: int,
    steps: Mapping[int, int],
    noise: Mapping[int, float],
    drawn: float = 1.0,
    *,
    clarity: UtilityCurve = LORA,
) -> float:
    """Return the share of the non-private accuracy gain that is retained. See `signal_to_noise` for the arguments."""
    snr = signal_to_noise(records, batch, steps, noise, drawn)
    return 1 / (1 + math.pow(clarity.half_kept_at / snr, clarity.steepness))


def signal_to_noise(
    records: Sequence[int], batch: int, steps: Mapping[int, int], noise: Mapping[int, float], drawn: float = 1.0
) -> float:
    """Return the signal-to-noise ratio of the aggregated steps.

    `records` has one entry per site. `steps` (over all rounds) and `noise` (the noise multiplier) are keyed by a site's
    number of records. `drawn` is the fraction of the sites that is sampled in each round.
    """
    # The noise variance of a site's mean step, computed once per size because many sites may have the same size.
    variance = {n: (noise[n] / min(batch, n)) ** 2 / steps[n] for n in set(records)}
    total = sum(records)
    return math.sqrt(drawn / sum((n / total) ** 2 * variance[n] for n in records))


def noise_multipliers(budget: PrivacyPolicy, batch: int, steps: Mapping[int, int]) -> dict[int, float]:
    """Return, by number of records, the noise multiplier at which `steps` exhaust the privacy budget.

    The worker's accountant is slow, so it is run for only some sizes. The rest are interpolated to within 10%.
    """
    estimates = {records: approximate_noise(budget, records, batch, steps[records]) for records in sorted(steps)}
    sampled = [records for records in estimates if records > batch]  # smaller sites use every record in each batch
    known: dict[int, float] = {}
    for records in sampled:
        if not known or records >= _RECOMPUTE_FACTOR * max(known) or records == sampled[-1]:
            planned = [(batch / records, steps[records])]
            exact = noise_for(budget.epsilon, _delta_of(budget, records), spent=(), planned=planned)
            known[records] = math.log(min(exact, MAX_NOISE) / estimates[records])
    if sampled:
        off = np.interp(np.log(sampled), np.log(list(known)), list(known.values())).tolist()
        estimates |= {records: estimates[records] * math.exp(by) for records, by in zip(sampled, off, strict=True)}
    return {records: min(max(noise, MIN_NOISE), MAX_NOISE) for records, noise in estimates.items()}


def approximate_noise(budget: PrivacyPolicy, records: int, batch: int, steps: int) -> float:
    """Approximate the noise multiplier by treating all steps as one Gaussian mechanism.

    See Dong, Roth and Su, "Gaussian differential privacy". Exact for full batches, and otherwise within 50%.
    """
    mu = gaussian_mu(budget.epsilon, _delta_of(budget, records)) / math.sqrt(steps)
    return 1 / mu if records <= batch else 1 / math.sqrt(math.log1p((mu * records / batch) ** 2))


def private_screen(forecast: PrivateForecast) -> RenderableType:
    """Render one row per batch size, and a warning about small sites."""
    best = forecast.best
    table = open_table(">batch size", ">accuracy gain kept", ">training per round")
    for batch in forecast.batches:
        table.add_row(
            str(batch.size),
            _percent(batch.gain_kept),
            human_seconds(batch.training_seconds) if batch.training_seconds else NOTHING,
            style="bold" if batch is best else "",
        )
    small = Text(f"{named(forecast.small)}: fewer than {FEWEST_RECORDS:,} records, where noise hurts most.", "yellow")
    return Group(Text(), table, *([small] if forecast.small else []))


def private_sentence(forecast: PrivateForecast) -> str:
    """Summarize the forecast for the planned batch size and the best one."""
    planned = forecast.batches[0]
    best = forecast.best
    sentence = (
        f"With epsilon {forecast.budget.epsilon:g} at every site, expect about {_percent(planned.gain_kept)} "
        "(± 10 points) of the accuracy gain achieved without differential privacy"
    )
    if best is not planned:
        epochs = f" and training.local_epochs = {best.local_epochs:g}" if best.local_epochs else ""
        sentence += (
            f"; expect {_percent(best.gain_kept)} with training.batch_size = {best.size}{epochs}, which takes "
            f"{best.size // planned.size} times as long"
        )
    return f"{sentence}. All estimates assume a tuned learning rate."


def private_json(forecast: PrivateForecast) -> dict[str, Any]:
    """Return the forecast for JSON output."""
    return {
        "basis": "estimated",
        "epsilon": forecast.budget.epsilon,
        "delta": forecast.budget.delta,
        "rounds": forecast.budget.rounds,
        "best_batch_size": forecast.best.size,
        "small_sites": list(forecast.small),
        "batches": [
            {
                "batch_size": batch.size,
                "local_epochs": batch.local_epochs or None,
                "noise_least": batch.noise[0],
                "noise_most": batch.noise[1],
                "gain_kept": batch.gain_kept,
                "training_seconds_round": batch.training_seconds or None,
            }
            for batch in forecast.batches
        ],
    }


def _delta_of(budget: PrivacyPolicy, records: int) -> float:
    return max(MIN_DELTA, delta_of(budget, records))


def _sizes(inputs: PlanInputs) -> Iterator[int]:
    """Yield the planned batch size, then doublings that fit the largest site (every site with secure aggregation)."""
    known = [site.profile.num_examples for site in inputs.sites if site.knows_examples]
    most = (min(known) - 1) // (MIN_BATCHES - 1) if inputs.config.aggregation.masked else max(known)
    size = inputs.config.training.batch_size
    yield size
    while (size := 2 * size) <= min(most, LARGEST_BATCH):
        yield size


def _batch(inputs: PlanInputs, budget: PrivacyPolicy, cohort: int, size: int) -> Batch:
    planned = inputs.config.training.model_copy(update={"epoch_parts": 1})  # DP-SGD draws from all records
    epochs = 0.0 if planned.local_steps else planned.local_epochs * size / planned.batch_size
    training = planned.model_copy(update={"batch_size": size, "local_epochs": epochs or planned.local_epochs})
    weights = weights_of(inputs.sites)
    rounds = num_rounds_of(inputs.config)
    lasting = budget.rounds or rounds
    each = {records: _steps(training, records) for records in set(weights)}
    steps = {records: min(rounds, lasting) * count for records, count in each.items()}
    noise = noise_multipliers(budget, size, {records: lasting * count for records, count in each.items()})
    config = inputs.config.model_copy(update={"training": training})
    ranks = {site.rank for site in inputs.sites}
    seconds = [slowest_training(config, [site for site in inputs.sites if site.rank == rank]) for rank in ranks]
    return Batch(
        size,
        epochs,
        (min(noise.values()), max(noise.values())),
        expected_gain(
            weights, size, steps, noise, cohort / len(weights), clarity=CORE if inputs.setting.trains_core else LORA
        ),
        max(seconds) if all(seconds) else 0.0,
    )


def _steps(training: TrainingConfig, records: int) -> int:
    """Return the number of steps per round at a site with this many records."""
    steps = training.local_steps or math.ceil(records / training.batch_size) * training.local_epochs
    return math.ceil(min(steps, _MOST_STEPS))


def _percent(share: float) -> str:
    """Format as a whole percentage, because the value is an estimate."""
    return f"{round(100 * share)} %"
