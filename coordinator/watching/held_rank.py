"""Which sites hold a secure federation's rank down, and the sentences that say so. Pure.

No site trains above the highest rank that enough organizations reach (`shared_rank`), so the sites at exactly that rank
decide it for all larger ones.
"""

from dataclasses import dataclass

from raflora.coordinator.federation.ranks import shared_rank
from raflora.coordinator.federation.state import Client, State
from raflora.coordinator.watching.participation_words import named_sites


@dataclass(frozen=True)
class HeldRank:
    """A round's highest rank, where some of its sites were granted more."""

    rank: int
    highest_granted: int
    holders: frozenset[str]  # the sites that were granted exactly `rank`
    num_lowered: int  # the sites that were granted more


def held_rank(state: State) -> HeldRank | None:
    """Return what limits the rank of the open training round, or else of the latest one. None if nothing does."""
    if not state.known_rules.caps_rare_ranks:
        return None
    trained = {name: rank for name, rank in _latest_ranks(state).items() if name in state.clients}
    sites = [state.clients[name] for name in trained]
    rank = max(trained.values(), default=0)
    lowered = sum(site.rank > rank for site in sites)
    if not lowered or shared_rank(state.known_rules, sites) != rank:  # a granted rank may have changed since
        return None
    holders = frozenset(site.client_id for site in sites if site.rank == rank)
    return HeldRank(rank, max(site.rank for site in sites), holders, lowered)


def lowered_rank(state: State, client: Client) -> int | None:
    """Return the rank of a client's latest training if secure aggregation has kept it below the granted one."""
    if not state.known_rules.caps_rare_ranks or client.profile.evaluates_only:
        return None
    name = client.client_id
    earlier = (
        each.rank for record in reversed(state.history) for each in record.contributions if each.client_id == name
    )
    rank = _latest_ranks(state).get(name) or (next(earlier, 0) if client.rounds_contributed else 0)
    return rank if 0 < rank < client.rank else None


def held_rank_sentence(state: State, held: HeldRank) -> str:
    """Tell the operator which sites hold the rank down."""
    return (
        f"Secure aggregation limits training to rank {held.rank}, the rank of {named_sites(state, held.holders)}; "
        f"others could train up to {held.highest_granted}."
    )


def holder_warning(state: State, client_id: str) -> str:
    """Tell a site that it holds the rank down, and what to do. Empty if it does not. No other site is named."""
    held = held_rank(state)
    if held is None or client_id not in held.holders:
        return ""
    remedy = "Stop the worker, run `raflora probe`, which also tries offloading, and set a higher `rank` if one fits"
    if held.rank < state.clients[client_id].profile.max_rank:
        remedy = "It has offered a higher rank, which the operator can grant with `raflora set-rank`"
    others = f"{held.num_lowered} other site{'s' * (held.num_lowered > 1)}"
    return (
        f"{others} could train up to rank {held.highest_granted}, but secure aggregation needs "
        f"{state.known_rules.min_organisations} organizations at a rank, so the loss can end higher for all. "
        f"{remedy}."
    )


def _latest_ranks(state: State) -> dict[str, int]:
    if opened := state.open_training:
        return {each.client_id: each.rank for each in opened.assignments}
    return {each.client_id: each.rank for record in state.history[-1:] for each in record.contributions}
