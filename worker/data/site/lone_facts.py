"""The test split of a small site, chosen so that every fact of its records is still trained."""

from collections import defaultdict
from collections.abc import Sequence

from raflora.worker.config import DataConfig
from raflora.worker.data.facts import facts_in
from raflora.worker.data.site.record_keys import KeyedRow, dialogue_of

MAX_RECORDS = 1000  # a larger site seldom gets the passes that a fact of a single record needs


def spare_places(
    records: Sequence[KeyedRow], places: Sequence[float], held: Sequence[float], config: DataConfig
) -> tuple[float, ...]:
    """Return as many places as `held` has, or fewer, such that each fact keeps a training record.

    A place is a record's hash, and the lowest ones come first, as in the usual split.
    """
    stated_at: dict[float, list[set[float]]] = defaultdict(list)
    for fact in facts_in([dialogue_of(record, config) for record in records]):
        sources = {places[each.record] for each in fact}
        for place in sources:
            stated_at[place].append(sources)
    spare: list[float] = []
    for place in sorted(set(places))[:-1]:
        if len(spare) < len(held) and all(len(sources) > 1 for sources in stated_at[place]):
            spare.append(place)
            for sources in stated_at[place]:
                sources.remove(place)
    return tuple(spare)
