"""An estimate of a private federation's score, from the same signal that decides its head's share of the budget."""

import json
from dataclasses import asdict, dataclass
from math import log, sqrt
from pathlib import Path
from statistics import fmean
from typing import Any

from raflora.cli.manual import pages_folder
from raflora.cli.planning.cost import weights_of
from raflora.cli.planning.inputs import PlanInputs
from raflora.common.lora.head_statistics import output_layer_for
from raflora.common.privacy.noise import Budget, whole_variance
from raflora.common.tasks import CAUSAL_LM
from raflora.coordinator.global_adapter.noised_sums import expected_gain
from raflora.worker.agent.privacy.budget import sum_delta
from raflora.worker.policy_config import PrivacyPolicy

Range = tuple[float, float]
TABLE = "results/private-language.jsonl"  # relative to the manual's folder


@dataclass(frozen=True)
class MeasuredAnswers:
    """The shares of wholly right answers after training on so many records, each of another person."""

    model: str
    records: int
    epsilon: float
    own_noise: float
    shared_noise: float
    without_budget: float
    records_without_budget: int

    @property
    def sentence(self) -> str:
        """The measurement in words."""
        size = "" if self.records_without_budget == self.records else f" from {self.records_without_budget:,} records"
        return (
            f"With epsilon {self.epsilon:g} and {self.records:,} customer requests at six sites, {self.model} gets "
            f"about {100 * self.own_noise:.0f} % of its answers wholly right, or {100 * self.shared_noise:.0f} % with "
            f"shared noise. Without a budget, it gets {100 * self.without_budget:.0f} %{size}."
        )


@dataclass(frozen=True)
class SumsForecast:
    """The share of the gain over chance that remains. It is None for a task without a head, which has no estimate."""

    epsilon: float
    persons: int  # at all sites together
    own_noise: Range | None = None
    shared_noise: Range | None = None
    measured: MeasuredAnswers | None = None  # for a language model

    @property
    def sentence(self) -> str:
        """The estimate in words."""
        if self.measured is not None:
            return (
                f"This measurement is the nearest to your {self.persons:,} persons at epsilon {self.epsilon:g}. "
                f"{self.measured.sentence} A budget hides any fact that only a few records hold."
            )
        if self.own_noise is None or self.shared_noise is None:
            return "There is no privacy estimate for this task."
        own, shared = (f"{100 * low:.0f} to {100 * high:.0f} %" for low, high in (self.own_noise, self.shared_noise))
        with_shared = "" if own == shared else f", or {shared} with shared noise"
        return (
            f"With epsilon {self.epsilon:g} and {self.persons:,} persons, expect {own} of the gain over chance that "
            f"training without privacy reaches{with_shared}. The better the base model already separates the classes, "
            "the higher the share."
        )

    def to_json(self) -> dict[str, Any]:
        """Return the ranges and their midpoints for JSON output."""
        return {
            "epsilon": self.epsilon,
            "persons": self.persons,
            "gain_kept": self.own_noise and fmean(self.own_noise),
            "gain_kept_range": self.own_noise,
            "gain_kept_with_shared_noise": self.shared_noise and fmean(self.shared_noise),
            "gain_kept_with_shared_noise_range": self.shared_noise,
            "nearest_measurement": self.measured and asdict(self.measured),
        }


def forecast_sums(inputs: PlanInputs, budget: PrivacyPolicy) -> SumsForecast | None:
    """Return the estimate if every site has this budget, or None if no site's number of records is known."""
    if not any(site.knows_examples for site in inputs.sites):
        return None
    model = inputs.config.model
    records = weights_of(inputs.sites)
    persons = [max(1, round(count / inputs.records_per_person)) for count in records]
    if model.task == CAUSAL_LM:
        measured = nearest_measurement(pages_folder() / TABLE, sum(persons), budget.epsilon)
        return SumsForecast(budget.epsilon, sum(persons), measured=measured)
    if (layer := output_layer_for(inputs.spec, model.task, len(model.labels))) is None:
        return SumsForecast(budget.epsilon, sum(persons))
    ranges = []
    for shares in (False, True):
        variance = whole_variance([Budget(budget.epsilon, sum_delta(budget, count), shares) for count in persons])
        # A person's k records are clipped together. They count as one if they are alike, and as sqrt(k) if unrelated.
        low, _ = expected_gain(layer, model.task, sum(persons), variance)
        _, high = expected_gain(layer, model.task, round(sqrt(sum(persons) * sum(records))), variance)
        ranges.append((low, high))
    return SumsForecast(budget.epsilon, sum(persons), own_noise=ranges[0], shared_noise=ranges[1])


def nearest_measurement(table: Path, persons: int, epsilon: float) -> MeasuredAnswers:
    """Return the measurement with the most similar signal, which grows with the persons and with epsilon."""
    rows = [json.loads(line) for line in table.read_text(encoding="utf-8").splitlines()]
    by_arm = {(row["records"], row["arm"].split()[0]): row for row in rows}
    private = [row for (_, arm), row in by_arm.items() if arm == "own-noise"]
    own = min(private, key=lambda row: abs(log(row["records"] * row["epsilon"] / (persons * epsilon))))
    records = own["records"]
    plain = min((row for row in rows if row["arm"] == "default"), key=lambda row: abs(row["records"] - records))
    return MeasuredAnswers(
        model=own["model"],
        records=records,
        epsilon=own["epsilon"],
        own_noise=own["right"],
        shared_noise=by_arm[records, "shared-noise"]["right"],
        without_budget=plain["right"],
        records_without_budget=plain["records"],
    )
