"""Rank assignment and cohort selection, as pure functions that give the same result on every machine."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import assert_never

from raflora.common.secure_aggregation.roster import largest_roster
from raflora.common.text.formatting import human_bytes
from raflora.coordinator.federation.rules import RankPolicy, Rules, part_of
from raflora.coordinator.federation.state import Client, MeasuredMemory, Profile

SET_BY_OPERATOR = "set by the operator"
_LOWERED = SET_BY_OPERATOR + ", then lowered to {} when it declared no more; `raflora set-rank` raises it again"


@dataclass(frozen=True)
class Grant:
    """A granted rank and its explanation. The first word of `reason` identifies the policy or the operator."""

    rank: int
    reason: str


def grant_rank(rules: Rules, client_id: str, profile: Profile, order: int) -> Grant:
    """Return the rank that the policy grants a client, capped at its declared maximum and at the global rank.

    Policies do not apply to evaluators, which evaluate the slice of their declared rank. If the method trains core
    matrices, every client gets the global rank.
    """
    if rules.trains_core:
        return Grant(rules.global_rank, "core: every site trains the same, whatever its GPU")
    if profile.evaluates_only:
        declared = _declared(rules, profile)
        return Grant(declared.rank, f"evaluator: {declared.reason}")
    match rules.rank_policy:
        case RankPolicy.DECLARED:
            return _declared(rules, profile)
        case RankPolicy.TABLE:
            return _bounded(_from_table(rules, client_id, profile), rules, profile)
        case RankPolicy.CYCLE:
            wanted = rules.rank_levels[order % len(rules.rank_levels)]
            reason = f"cycle: number {order + 1} to join gets {wanted} of {_listed(rules.rank_levels)}"
            return _bounded(Grant(wanted, reason), rules, profile)
        case RankPolicy.HARDWARE:
            return _from_hardware(rules, profile)
        case _:
            assert_never(rules.rank_policy)


def keep_rank(known: Client, profile: Profile) -> Grant:
    """Keep a rank that an operator set when the client rejoins, capped at the client's declared maximum."""
    if known.rank < profile.max_rank:
        was_lowered = known.rank_reason not in ("", SET_BY_OPERATOR)
        return Grant(known.rank, _LOWERED.format(known.rank) if was_lowered else SET_BY_OPERATOR)
    if known.rank == profile.max_rank:
        return Grant(known.rank, known.rank_reason or SET_BY_OPERATOR)
    reason = f"{SET_BY_OPERATOR} to {known.rank}, but never above what it declares ({profile.max_rank})"
    return Grant(profile.max_rank, reason)


def select_cohort(rules: Rules, clients: tuple[Client, ...], number: int, attempt: int) -> tuple[tuple[str, int], ...]:
    """Sample a round's clients, seeded and without replacement. Returns (client ID, rank) pairs sorted by ID."""
    size = max(rules.min_clients, part_of(rules.fraction, len(clients)))
    if rules.masks_updates:
        size = min(size, largest_roster(len({client.rank for client in clients})))
    drawn = sorted(clients, key=lambda c: _sampling_key(rules.seed, number, attempt, c.client_id))[:size]
    return cohort_of(rules, drawn)


def cohort_of(rules: Rules, clients: Sequence[Client]) -> tuple[tuple[str, int], ...]:
    """Return the clients' (client ID, rank) pairs, sorted, with no training rank above `shared_rank`."""
    highest = shared_rank(rules, clients)
    return tuple(sorted((c.client_id, c.rank if c.profile.evaluates_only else min(c.rank, highest)) for c in clients))


def shared_rank(rules: Rules, clients: Sequence[Client]) -> int:
    """Return the highest rank whose secure sum would have enough organizations, or else the global rank."""
    highest: dict[str, int] = {}
    for client in (each for each in clients if rules.caps_rare_ranks and not each.profile.evaluates_only):
        highest[client.organisation] = max(client.rank, highest.get(client.organisation, 0))
    ranks = sorted(highest.values(), reverse=True)
    return ranks[rules.min_organisations - 1] if 0 < rules.min_organisations <= len(ranks) else rules.global_rank


def rare_rank_reason(rules: Rules, granted: int, trained: int) -> str:
    """Return why a client trains below its granted rank, or "" if the rule for rare ranks has not lowered it."""
    if not rules.caps_rare_ranks or trained >= granted:
        return ""
    return (
        f"rank {trained} in place of {granted}: secure aggregation needs {rules.min_organisations} organizations at a "
        "rank; the core matrix still trains all directions, but the loss can end higher"
    )


def _declared(rules: Rules, profile: Profile) -> Grant:
    if profile.max_rank > rules.global_rank:
        return Grant(rules.global_rank, f"declared {profile.max_rank}, the global rank is {rules.global_rank}")
    return Grant(profile.max_rank, f"declared {profile.max_rank}")


def _from_table(rules: Rules, client_id: str, profile: Profile) -> Grant:
    for pattern, rank in rules.rank_table:
        if fnmatchcase(client_id, pattern):
            return Grant(rank, f"table: {pattern} gets {rank}")
    return Grant(profile.max_rank, f"table: no line is for it, so what it declares ({profile.max_rank})")


def _from_hardware(rules: Rules, profile: Profile) -> Grant:
    """Grant the highest level that fits the measured memory, or the lowest if none fits or the memory is unknown."""
    highest = min(profile.max_rank, rules.global_rank)
    levels = sorted(rules.rank_levels)
    allowed = [level for level in levels if level <= highest]
    if not allowed:
        return _bounded(Grant(levels[0], f"hardware: the smallest level is {levels[0]}"), rules, profile)
    if profile.measured is None or profile.memory_bytes == 0:
        what = "not measured" if profile.measured is None else "its memory is not known"
        return Grant(allowed[0], f"hardware: {what}; the smallest level {allowed[0]}; run `raflora probe` there")
    room = rules.memory_share * profile.memory_bytes
    within = f"{100 * rules.memory_share:g} % of {human_bytes(profile.memory_bytes)} ({_measured(profile.measured)})"
    fitting = [level for level in levels if _bytes_at(level, profile.measured) <= room]
    if not fitting:
        why = f"hardware: none of {_listed(levels)} fits {within}"
        return Grant(allowed[0], f"{why}; the smallest level {allowed[0]} may run out of memory")
    if fitting[-1] > allowed[-1]:
        why = f"hardware: {fitting[-1]} of {_listed(levels)} fits {within}, but {allowed[-1]} is the largest level"
        return Grant(allowed[-1], f"{why} not above {_highest(rules, profile)}")
    why = f"hardware: {fitting[-1]} of {_listed(levels)} is the largest that fits {within}"
    return Grant(fitting[-1], why)


def _bounded(wanted: Grant, rules: Rules, profile: Profile) -> Grant:
    highest = min(profile.max_rank, rules.global_rank)
    if wanted.rank <= highest:
        return wanted
    return Grant(highest, f"{wanted.reason}, but never above {_highest(rules, profile)}")


def _highest(rules: Rules, profile: Profile) -> str:
    if profile.max_rank <= rules.global_rank:
        return f"what it declares ({profile.max_rank})"
    return f"the global rank ({rules.global_rank})"


def _bytes_at(rank: int, measured: MeasuredMemory) -> int:
    return measured.base_bytes + rank * measured.bytes_per_rank


def _measured(measured: MeasuredMemory) -> str:
    return f"measured {human_bytes(measured.base_bytes)} + {human_bytes(measured.bytes_per_rank)} a rank"


def _listed(levels: Sequence[int]) -> str:
    return ", ".join(map(str, levels))


def _sampling_key(seed: int, number: int, attempt: int, client_id: str) -> bytes:
    # Hashing each client separately makes its draw independent of the order and number of the other clients.
    return hashlib.sha256(f"{seed}/{number}/{attempt}/{client_id}".encode()).digest()
