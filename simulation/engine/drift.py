"""The drifts that simulated clients keep between two rounds, as part of a run's checkpoint."""

from collections.abc import Mapping, Sequence
from functools import cache

from safetensors.numpy import load, save

from raflora.common.lora.adapter import Adapter, Array, Factors
from raflora.common.lora.drift import Drift, drift_of, local_result, received_factors
from raflora.coordinator.aggregation.round import EffectiveUpdate
from raflora.coordinator.manifest import Manifest
from raflora.simulation.clients.distribution import AdapterDistributor
from raflora.simulation.engine.transfers import RoundTransfers

type Drifts = Mapping[str, Drift]  # by client id


def next_drifts(
    manifest: Manifest,
    before: Adapter | RoundTransfers,
    after: Adapter | RoundTransfers,
    updates: Sequence[EffectiveUpdate],
) -> Drifts:
    """Return the drifts that workers would compute in the next round, from the adapters or replicas around this one."""
    handouts = [AdapterDistributor(manifest, each) if isinstance(each, Adapter) else each for each in (before, after)]

    @cache
    def received(rank: int) -> list[dict[str, Factors]]:
        both = [handout.for_rank(rank) for handout in handouts]
        return [received_factors(got.adapter, got.remainder, scaling=manifest.scaling(rank)) for got in both]

    drifts = {}
    for update in updates:
        old, new = received(update.adapter.rank)
        result = local_result(old, update.adapter.tensors)
        drifts[update.client_id] = drift_of(new, result, manifest.recipe)
    return drifts


def drifts_content(drifts: Drifts) -> bytes:
    """Serialize the drifts as safetensors."""
    return save({f"{client}/{name}": matrix for client, drift in drifts.items() for name, matrix in drift.items()})


def drifts_of(content: bytes) -> Drifts:
    """Deserialize the output of `drifts_content`."""
    drifts: dict[str, dict[str, Array]] = {}
    for key, matrix in load(content).items():
        client, _, name = key.partition("/")
        drifts.setdefault(client, {})[name] = matrix
    return drifts
