"""Which sites may skip rounds (common/recipe/skipping.py), and which of them train in a round."""

from collections import Counter
from collections.abc import Sequence

from raflora.common.recipe.round_plan import blocks_per_part
from raflora.common.recipe.skipping import is_due, rounds_per_update
from raflora.common.secure_aggregation.roster import MIN_ORGANISATIONS
from raflora.coordinator.federation.ranks import shared_rank
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.rules import Rules
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.federation.state import Client, Profile, State


def blocks_of(profile: Profile, rules: Rules, training: Training) -> int:
    """Return a site's blocks per unit of work. Weights assume `_nominal_blocks`, so it never counts with more."""
    examples = profile.examples_in_batches
    blocks = blocks_per_part(examples, _parts(rules), training.batch_size, profile.min_round_examples or examples)
    return min(blocks, _nominal_blocks(profile, rules, training))


def may_skip(rules: Rules, training: Training, clients: Sequence[Client]) -> set[str]:
    """Return the smallest clients, without which a round still has `min_clients`, three organizations and all ranks.

    In a round of two organizations, each could subtract its own update from the next adapter and get the other's.
    """
    if not (rules.planning and rules.planning.skips_small_sites) or rules.fraction < 1:
        return set()
    fewest = max(MIN_ORGANISATIONS, rules.min_organisations)
    is_summed = rules.masks_updates or rules.min_organisations  # a simulation adds up secure sums without masks
    rank = shared_rank(rules, clients) if is_summed else 0
    by_size = sorted(clients, key=lambda client: (-client.profile.num_examples, client.client_id))
    organizations: set[str] = set()
    found: set[str] = set()
    for place, client in enumerate(by_size):
        profile = client.profile
        hides_others = len(organizations) < fewest and client.rank >= rank
        has_other_blocks = blocks_of(profile, rules, training) != _nominal_blocks(profile, rules, training)
        if hides_others:
            organizations.add(client.organisation)
        elif not has_other_blocks and place - len(found) >= rules.min_clients:
            found.add(client.client_id)
    return found if len(organizations) >= fewest else set()


def due_clients(state: State) -> tuple[Client, ...]:
    """Return the training clients that do not skip the next round."""
    training = state.training
    if training is None or not training.skips_rounds:
        return state.training_clients
    rules = state.known_rules
    done = sum(record.training.local_epochs for record in state.kept_history if record.training)
    optional = may_skip(rules, training, state.training_clients)
    return tuple(
        client
        for client in state.training_clients
        if client.client_id not in optional or _is_due(client.profile, rules, training, done)
    )


def rounds_covered(state: State, training: Training | None, client_id: str) -> float:
    """Return how many rounds with these settings one update of the client stands for."""
    if training is None or not training.skips_rounds:
        return 1.0
    blocks = _nominal_blocks(state.clients[client_id].profile, state.known_rules, training)
    return rounds_per_update(blocks, training.local_epochs)


def skipped_rounds(state: State, records: Sequence[RoundRecord]) -> Counter[str]:
    """Return how many of these consecutive rounds each client has skipped as planned."""
    skipped = Counter[str]()
    done = 0.0
    for record in records:
        skipped.update(_skipped(state, record, done))
        done += record.training.local_epochs if record.training else 0.0
    return skipped


def skipped_in(state: State, number: int) -> set[str]:
    """Return the clients that skipped a published round as planned."""
    *earlier, record = (state.history[each - 1] for each in sorted(state.lineage_of(number)))
    return _skipped(state, record, sum(each.training.local_epochs for each in earlier if each.training))


def _skipped(state: State, record: RoundRecord, work_done: float) -> set[str]:
    if (training := record.training) is None or not training.skips_rounds:
        return set()
    absent = state.clients.keys() - {each.client_id for each in record.contributions}
    return {name for name in absent if not _is_due(state.clients[name].profile, state.known_rules, training, work_done)}


def _is_due(profile: Profile, rules: Rules, training: Training, work_done: float) -> bool:
    return is_due(_nominal_blocks(profile, rules, training), work_done=work_done, local_epochs=training.local_epochs)


def _nominal_blocks(profile: Profile, rules: Rules, training: Training) -> int:
    """Return the blocks that follow from the number of records, which is all that a secure sum's members know."""
    return blocks_per_part(profile.num_examples, _parts(rules), training.batch_size)


def _parts(rules: Rules) -> int:
    return rules.planning.epoch_parts if rules.planning else 1
