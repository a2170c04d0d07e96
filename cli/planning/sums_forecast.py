"""An estimate of a private federation's score, from the same signal that decides its head's share of the budget."""

from dataclasses import dataclass

from raflora.cli.planning.cost import PlanInputs, weights_of
from raflora.common.lora.head_statistics import output_layer_for
from raflora.common.privacy.noise import Budget, whole_variance
from raflora.coordinator.global_adapter.noised_sums import expected_gain
from raflora.worker.agent.privacy.budget import sum_delta
from raflora.worker.config import PrivacyPolicy


@dataclass(frozen=True)
class SumsForecast:
    """The share of the gain over chance that remains. It is None for a task without a head, which has no estimate."""

    epsilon: float
    gain_kept: float | None
    gain_kept_with_shared_noise: float | None

    @property
    def sentence(self) -> str:
        """The estimate in words."""
        if self.gain_kept is None or self.gain_kept_with_shared_noise is None:
            return "There is no privacy estimate for a task without a head; `raflora docs results` has a measurement."
        return (
            f"With epsilon {self.epsilon:g} at every site, expect about {100 * self.gain_kept:.0f} % of the gain over "
            f"chance that training without privacy reaches, and {100 * self.gain_kept_with_shared_noise:.0f} % with "
            "shared noise. The estimate is fitted to a few classifiers, ignores the rounds and the adapted layers, and "
            "can be 30 points off. With a budget per person, give --examples in persons."
        )


def forecast_sums(inputs: PlanInputs, budget: PrivacyPolicy) -> SumsForecast | None:
    """Return the estimate if every site has this budget, or None if no site's number of records is known."""
    if not any(site.knows_examples for site in inputs.sites):
        return None
    model = inputs.config.model
    records = weights_of(inputs.sites)
    if (layer := output_layer_for(inputs.spec, model.task, len(model.labels))) is None:
        return SumsForecast(budget.epsilon, None, None)
    own, shared = (
        whole_variance([Budget(budget.epsilon, sum_delta(budget, count), shares) for count in records])
        for shares in (False, True)
    )
    return SumsForecast(
        budget.epsilon, *(expected_gain(layer, model.task, sum(records), each) for each in (own, shared))
    )
