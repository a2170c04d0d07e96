"""Secure and noised sums of simulated clients: the workers' own words, without the masks, which would cancel."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from math import sqrt

import numpy as np

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import Layout
from raflora.common.lora.head_statistics import Numbers
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.modes import TrainedParts
from raflora.common.privacy.noise import noise_part, total_variance, with_noise
from raflora.common.privacy.queries import HEAD_QUERIES, Query
from raflora.common.recipe.chat import unclipped_change
from raflora.common.recipe.classifier import muon_reach
from raflora.common.recipe.update_weight import update_weight
from raflora.common.secure_aggregation.quantization import Words, usual_change
from raflora.common.secure_aggregation.roster import Attempt, Member
from raflora.common.secure_aggregation.training_roster import steps_in, training_roster, with_narrow_words
from raflora.common.system.threads import single_threaded_blas
from raflora.coordinator.aggregation.secure_aggregation import MaskedSum, dequantized
from raflora.coordinator.federation.claims import PrivacyClaim
from raflora.coordinator.federation.state import State
from raflora.coordinator.global_adapter.noised_sums import Unmasked, shares_of_head
from raflora.coordinator.manifest import Manifest, num_rounds_of
from raflora.simulation.clients.local_work import LocalTask
from raflora.simulation.experiment import PrivacySection
from raflora.worker.agent.privacy.budget import sum_delta, sum_noise
from raflora.worker.agent.secure_aggregation.vector import KeptTraining, QuantizedUpdate, has_trained_cores
from raflora.worker.policy_config import PrivacyPolicy


@dataclass(frozen=True)
class Trained:
    """A client that has trained: its plan, its entry in the roster, and what it keeps for the sum."""

    plan: TrainingPlan
    member: Member
    kept: KeptTraining


def secure_sum(
    manifest: Manifest, attempt: Attempt, trained: Mapping[str, Trained], change_bounds: Sequence[float] = ()
) -> MaskedSum:
    """Return what a coordinator would unmask. Each client is an organization. Raises InvalidRequest for too few."""
    members = [trained[client_id].member for client_id in sorted(trained)]
    plan = next(iter(trained.values())).plan
    fewest = manifest.aggregation.min_organisations
    roster = training_roster(
        attempt, members, plan, fewest, has_cores=manifest.trained_parts is TrainedParts.FACTORS_AND_CORE
    )
    roster = with_narrow_words(roster, change_bounds)
    sums: dict[int, Words] = {}
    for client_id, own in trained.items():
        segments: dict[int, list[Words]] = {}
        with single_threaded_blas():
            for segment, _, words in QuantizedUpdate(own.kept, roster, client_id).pieces():
                segments.setdefault(segment, []).append(words)
        for segment, pieces in segments.items():
            sums[segment] = sums.get(segment, 0) + np.concatenate(pieces)
    rank = manifest.adapter.global_rank
    return dequantized(roster, trained, lambda segment, *_: sums[segment], manifest.update_spec, rank)


def claim_of(section: PrivacySection | None, num_examples: int) -> PrivacyClaim | None:
    """Return a client's budget, or None if it has none."""
    if section is None or not section.epsilon:
        return None
    delta = sum_delta(PrivacyPolicy(epsilon=min(100.0, section.epsilon), delta=section.delta), num_examples)
    return PrivacyClaim(section.epsilon, delta, section.shared_noise)


def share_of_whole(manifest: Manifest, state: State, query: Query) -> float:
    """Return the share of the whole budget that a worker spends on a sum if no attempt fails."""
    left = 1.0
    if manifest.closed_form_layer is not None:
        shares = shares_of_head(manifest, state.enrolled_to_train)
        for each, share in zip(HEAD_QUERIES, shares, strict=True):
            if each is query:
                return left * share
            left *= 1 - share
    return left / num_rounds_of(manifest)


def noised_sum(values: Mapping[str, Numbers], state: State, share: float, seed: str) -> Unmasked:
    """Return what a coordinator would unmask. `share` is that of the whole budget. Each client is an organization."""
    members = []
    for name in values:
        profile = state.clients[name].profile
        member = Member(name, name, 1, profile.num_examples, 1.0, b"", b"")
        if claim := profile.privacy:
            noise = _whole_noise(claim.epsilon, claim.delta) / sqrt(share)
            member = replace(member, noise=noise, shares_noise=claim.shares_noise)
        members.append(member)
    noised = (
        with_noise(values[m.client_id], noise_part(members, m), f"{seed}/{m.client_id}".encode()) for m in members
    )
    return Unmasked(sum(noised, start=np.zeros(())), total_variance(members), tuple(members))


def trained_of(manifest: Manifest, task: LocalTask, update: Adapter, layout: Layout) -> Trained:
    """Return a client's part in a secure sum. `update` is as the client stores it, in this layout."""
    name = task.client.client_id
    has_cores = not manifest.extra_core_rank or has_trained_cores(update, manifest.update_layout(update.rank))
    member = Member(name, name, update.rank, task.client.num_examples, task.scaling, b"", b"", has_cores)
    steps = steps_in(task.plan, update_weight(task.plan, task.client.num_examples).examples)
    kept = KeptTraining(
        slice=task.adapter,
        update=update,
        layout=manifest.layout(update.rank),
        scaling=task.scaling,
        train_loss=None,
        usual=usual_change(task.plan.learning_rate, steps),
        max_change=manifest.aggregation.max_change or 0.0,
        update_layout=layout,
        muon_reach=muon_reach(task.plan, steps),
        unclipped_change=unclipped_change(task.plan, steps, len(manifest.spec.modules)),
    )
    return Trained(task.plan, member, kept)


@lru_cache(maxsize=4096)
def _whole_noise(epsilon: float, delta: float) -> float:
    return sum_noise(epsilon, delta, (), 1.0)
