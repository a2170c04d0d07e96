"""What a federation can learn if every site has a privacy budget, and which batch serves: an estimate, from numbers.

What the sites' steps have in common adds up, and their noise only with its root. So the adapter is the clearer the more
steps, records a step and sites there are; what that does to the accuracy was measured.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import NormalDist

import numpy as np

from raflora.cli.planning.cost import PlannedSite, Question, slowest_training, weights_of
from raflora.common.secure_aggregation.roster import MIN_BATCHES
from raflora.coordinator.config import TrainingConfig
from raflora.worker.config import PrivacyPolicy
from raflora.worker.privacy.accounting import LEAST_DELTA, LEAST_NOISE, MOST_NOISE, noise_for
from raflora.worker.privacy.budget import delta_of

PRIVATE_STEP = 1.3  # times as long as another one (`python -m benchmarks.worker_step`), where no probe has measured it
LARGEST_BATCH = 4096
FEWEST_RECORDS = 1000  # of a site, below which noise costs most
_MOST_STEPS = 10**9  # of a round; more is no plan
_FAR = 2.0  # times as many records: then the noise is reckoned anew
_WORTH_IT = 0.02  # more of the gain, for which training may take twice as long


@dataclass(frozen=True)
class Clarity:
    """How clear an adapter has to be to keep how much of what training gains."""

    half_kept_at: float
    steepness: float


# Fitted to the federations in docs/results/private.csv and private-settings.csv; tests/unit/test_plan_private.py holds
# them against each other.
LORA = Clarity(3900.0, 1.2)


@dataclass(frozen=True)
class Batch:
    """What becomes of the plan with this training.batch_size and as many steps as now."""

    size: int
    local_epochs: float  # with which it has them; 0: training.local_steps says how many
    noise: tuple[float, float]  # the least and the most of a site, in units of a record's largest gradient
    gain_kept: float  # share of the accuracy that training gains without a budget
    training_seconds: float  # of a round at the slowest site; 0: not known


@dataclass(frozen=True)
class PrivateForecast:
    """The batches from the planned one upwards, and the one that serves."""

    budget: PrivacyPolicy
    batches: tuple[Batch, ...]
    best: Batch
    small: tuple[str, ...] = ()  # names of sites with fewer than FEWEST_RECORDS


def forecast_private(
    question: Question, budget: PrivacyPolicy, cohort: int, clarity: Clarity = LORA
) -> PrivateForecast | None:
    """None if the records of no site are known."""
    if not any(site.knows_examples for site in question.sites):
        return None
    batches = tuple(_batch(question, budget, cohort, size, clarity) for size in _sizes(question))
    best = batches[0]
    for batch in batches[1:]:
        if batch.gain_kept > best.gain_kept + _WORTH_IT * math.log2(batch.size / best.size):
            best = batch
    return PrivateForecast(budget, batches, best, small_sites(question.sites))


def small_sites(sites: Sequence[PlannedSite]) -> tuple[str, ...]:
    """Names of those with fewer than FEWEST_RECORDS."""
    return tuple(s.name for s in sites if s.knows_examples and s.profile.num_examples < FEWEST_RECORDS)


def expected_gain(
    records: Sequence[int],
    batch: int,
    steps: Mapping[int, int],
    noise: Mapping[int, float],
    drawn: float = 1.0,
    *,
    clarity: Clarity = LORA,
) -> float:
    """Of the accuracy that training gains without a budget, the share that is left; the arguments as in `clearness`."""
    clear = clearness(records, batch, steps, noise, drawn)
    return 1 / (1 + math.pow(clarity.half_kept_at / clear, clarity.steepness))


def clearness(
    records: Sequence[int], batch: int, steps: Mapping[int, int], noise: Mapping[int, float], drawn: float = 1.0
) -> float:
    """How far what the sites' steps have in common stands out from their noise.

    `records` of each site; `steps` in all rounds, and their `noise`, by a site's records; `drawn` the part of the sites
    in each round.
    """
    # The square of what a site's noise leaves in its mean step, for each size: many sites may be alike.
    unclear = {n: (noise[n] / min(batch, n)) ** 2 / steps[n] for n in set(records)}
    total = sum(records)
    return math.sqrt(drawn / sum((n / total) ** 2 * unclear[n] for n in records))


def noises_of(budget: PrivacyPolicy, batch: int, steps: Mapping[int, int]) -> dict[int, float]:
    """The noise with which so many steps use a site's budget up, by its number of records.

    For some of these numbers as a worker reckons it, which takes a moment each; between them within a tenth.
    """
    estimates = {records: noise_of(budget, records, batch, steps[records]) for records in sorted(steps)}
    sampled = [records for records in estimates if records > batch]  # the others have every record in each batch
    known: dict[int, float] = {}
    for records in sampled:
        if not known or records >= _FAR * max(known) or records == sampled[-1]:
            planned = [(batch / records, steps[records])]
            exact = noise_for(budget.epsilon, _delta_of(budget, records), spent=(), planned=planned)
            known[records] = math.log(min(exact, MOST_NOISE) / estimates[records])
    if sampled:
        off = np.interp(np.log(sampled), np.log(list(known)), list(known.values())).tolist()
        estimates |= {records: estimates[records] * math.exp(by) for records, by in zip(sampled, off, strict=True)}
    return {records: min(max(noise, LEAST_NOISE), MOST_NOISE) for records, noise in estimates.items()}


def noise_of(budget: PrivacyPolicy, records: int, batch: int, steps: int) -> float:
    """Many steps are like one look through Gaussian noise (Dong, Roth and Su, "Gaussian differential privacy").

    Exact for whole batches, otherwise off by half at most.
    """
    look = _look(budget.epsilon, _delta_of(budget, records)) / math.sqrt(steps)
    return 1 / look if records <= batch else 1 / math.sqrt(math.log1p((look * records / batch) ** 2))


def _delta_of(budget: PrivacyPolicy, records: int) -> float:
    return max(LEAST_DELTA, delta_of(budget, records))


def _look(epsilon: float, delta: float) -> float:
    """How far apart, in standard deviations, two Gaussians are that this budget lets nobody tell apart."""
    below, low, high = NormalDist().cdf, 1e-6, 100.0
    while high / low > 1.001:
        middle = math.sqrt(low * high)
        told = below(middle / 2 - epsilon / middle) - math.exp(epsilon) * below(-middle / 2 - epsilon / middle)
        low, high = (low, middle) if told > delta else (middle, high)
    return low


def _sizes(question: Question) -> Iterator[int]:
    """The planned batch, and larger ones that the largest site can fill, and every site if sums are masked."""
    known = [site.profile.num_examples for site in question.sites if site.knows_examples]
    most = (min(known) - 1) // (MIN_BATCHES - 1) if question.config.aggregation.masked else max(known)
    size = question.config.training.batch_size
    yield size
    while (size := 2 * size) <= min(most, LARGEST_BATCH):
        yield size


def _batch(question: Question, budget: PrivacyPolicy, cohort: int, size: int, clarity: Clarity) -> Batch:
    planned = question.config.training
    epochs = 0.0 if planned.local_steps else planned.local_epochs * size / planned.batch_size
    training = planned.model_copy(update={"batch_size": size, "local_epochs": epochs or planned.local_epochs})
    weights, rounds = weights_of(question.sites), question.config.rounds.num_rounds
    lasting = budget.rounds or rounds
    each = {records: _steps(training, records) for records in set(weights)}
    steps = {records: min(rounds, lasting) * count for records, count in each.items()}
    noise = noises_of(budget, size, {records: lasting * count for records, count in each.items()})
    config, ranks = question.config.model_copy(update={"training": training}), {site.rank for site in question.sites}
    seconds = [slowest_training(config, [site for site in question.sites if site.rank == rank]) for rank in ranks]
    return Batch(
        size,
        epochs,
        (min(noise.values()), max(noise.values())),
        expected_gain(weights, size, steps, noise, cohort / len(weights), clarity=clarity),
        max(seconds) if all(seconds) else 0.0,
    )


def _steps(training: TrainingConfig, records: int) -> int:
    """Of a round at a site of so many records."""
    steps = training.local_steps or math.ceil(records / training.batch_size) * training.local_epochs
    return math.ceil(min(steps, _MOST_STEPS))
