"""What a private federation can say about its model: the noised score, and whether the data are too few. Pure."""

from statistics import fmean

from raflora.common.modes import Protection
from raflora.common.privacy.queries import gradient_size
from raflora.common.privacy.scores import describe_score
from raflora.common.recipe.private import noisy_size, step_signal
from raflora.common.telemetry.metric_names import CHANCE, LOW
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.state import State
from raflora.coordinator.global_adapter.noised_sums import announced, do_rounds_gain, expected_gain
from raflora.coordinator.manifest import Manifest

TOO_FEW = "the data are too few for the privacy budget"
REMEDIES = "more records, a larger epsilon or shared noise would help (`raflora docs differential-privacy`)"
_HEAD_ONLY = "the rounds are expected to add little to the computed head, which gets {:.0f} % of the budget"


def noised_score(record: RoundRecord | None) -> str:
    """Describe a round's noised score with its interval, or return an empty string if it has none."""
    pooled = record and record.pooled_of(is_central=False)
    return describe_score(pooled.metrics) if pooled else ""


def chance_shortfall(record: RoundRecord) -> str:
    """Return the noised score and what to do if its interval reaches down to chance, or else an empty string."""
    pooled = record.pooled_of(is_central=False)
    if pooled is None or not {LOW, CHANCE} <= pooled.metrics.keys() or pooled.metrics[LOW] > pooled.metrics[CHANCE]:
        return ""
    return f"{noised_score(record)}; {REMEDIES}"


def size_warning(manifest: Manifest | None, state: State) -> str:
    """Return a warning if, before round 1, the sites that have joined have too few records for their budgets."""
    sites = state.enrolled_to_train
    if (
        manifest is None
        or manifest.protection is not Protection.PRIVATE
        or state.round
        or len(sites) < state.known_rules.min_clients
    ):
        return ""
    records, variance = announced(sites)
    findings = []
    if (layer := manifest.closed_form_layer) is not None:
        is_enough = fmean(expected_gain(layer, manifest.model.task, records, variance)) >= 0.5
    else:
        recipe = manifest.recipe
        size = noisy_size(recipe, gradient_size(manifest.spec, manifest.adapter.global_rank))
        is_orthogonal = manifest.aggregation.private_step == "orthogonal"
        needed = recipe.orthogonal_half_signal if is_orthogonal else recipe.half_step_signal
        is_enough = step_signal(records, size, variance) >= needed
    if not is_enough:
        findings.append("expect less than half of the gain without privacy")
    if layer is not None and not do_rounds_gain(manifest, sites):
        findings.append(_HEAD_ONLY.format(100 * manifest.recipe.max_head_share))
    if not findings:
        return ""
    return f"{TOO_FEW}: with {records:,} records at {len(sites)} sites, {'; '.join(findings)}; {REMEDIES}"
