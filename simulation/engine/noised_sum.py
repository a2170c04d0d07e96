"""A noised sum of simulated clients: the workers' own noise and rounding, without the masks, which would cancel."""

from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from math import sqrt

import numpy as np

from raflora.common.lora.head_statistics import Numbers
from raflora.common.privacy.noise import noise_part, total_variance, with_noise
from raflora.common.privacy.queries import HEAD_QUERIES, Query
from raflora.common.secure_aggregation.roster import Member
from raflora.coordinator.federation.claims import PrivacyClaim
from raflora.coordinator.federation.state import State
from raflora.coordinator.global_adapter.noised_sums import Unmasked, shares_of_head
from raflora.coordinator.manifest import Manifest, num_rounds_of
from raflora.simulation.experiment import PrivacySection
from raflora.worker.agent.privacy.budget import sum_delta, sum_noise
from raflora.worker.config import PrivacyPolicy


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


@lru_cache(maxsize=4096)
def _whole_noise(epsilon: float, delta: float) -> float:
    return sum_noise(epsilon, delta, (), 1.0)
