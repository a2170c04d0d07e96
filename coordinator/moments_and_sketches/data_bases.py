"""Execution of the `SumStatistics` command in a federation that starts its bases from the sites' sketches.

Such a federation has no closed-form head, so its sketches use the exchange of head statistics, once before round 1
(federation/transitions/exchanges.py). `Head` records who has sent one, and has no `statistics_digest`.
"""

from collections.abc import Callable, Sequence

import numpy as np

from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors, ModuleShape
from raflora.common.lora.codec import StoredAdapter, encoded_pieces, module_in, name_of_lora_A, name_of_lora_B
from raflora.common.moments_and_sketches.basis_sketch import bounded, initial_factors
from raflora.common.system.threads import single_threaded_blas
from raflora.coordinator.aggregation.methods.raflora import raflora_weights
from raflora.coordinator.aggregation.secure_aggregation import MaskedSum, mean_change
from raflora.coordinator.federation.requests import PublishHead
from raflora.coordinator.federation.step import SumStatistics
from raflora.coordinator.global_adapter.slices import read_global_adapter
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.secure_aggregation.merging import inputs_of
from raflora.coordinator.stores.blobs import FileBlobs

MeanSketch = Callable[[ModuleShape], Factors]  # at the global rank


def compute_bases(command: SumStatistics, manifest: Manifest, blobs: FileBlobs) -> PublishHead:
    """Average the sketches, and store the initial adapter with their directions durably. Blocking and deterministic.

    Raises CorruptStore if a blob changed on disk, or InvalidRequest if a secure sum is invalid.
    """
    rank = manifest.adapter.global_rank
    paths = [blobs.verify(each.update.digest) for each in command.inputs]
    if command.masked:
        inputs = inputs_of(manifest, command.masked, blobs)
        mean = unmasked_sketch(mean_change(inputs, AdapterSpec(manifest.spec.modules), rank))
    else:
        pairs = zip(paths, command.inputs, strict=True)
        sketches = [StoredAdapter(path, manifest.sketch_layout(each.rank)) for path, each in pairs]
        mean = mean_sketch(sketches, [each.update.num_examples for each in command.inputs], rank)
    adapter = with_bases(read_global_adapter(blobs, manifest, command.previous_digest), mean)
    return PublishHead(command.attempt, blobs.put_pieces(encoded_pieces(adapter)), "", 0)


def mean_sketch(sketches: Sequence[Adapter | StoredAdapter], num_examples: Sequence[int], rank: int) -> MeanSketch:
    """Return the mean of each rank index over the sites that sent it. A site's values are bounded first."""
    ranks = [each.rank if isinstance(each, Adapter) else each.layout.rank for each in sketches]
    weights = raflora_weights(ranks, num_examples, rank).updates

    def mean(module: ModuleShape) -> Factors:
        lora_A = np.zeros((rank, module.in_features))
        lora_B = np.zeros((module.out_features, rank))
        for sketch, weight in zip(sketches, weights, strict=True):
            own = bounded(module_in(sketch, module.name))
            lora_A[: own.rank] += weight[: own.rank, None] * own.lora_A
            lora_B[:, : own.rank] += weight[: own.rank] * own.lora_B
        return Factors(lora_A.astype(np.float32), lora_B.astype(np.float32))

    return mean


def unmasked_sketch(total: MaskedSum) -> MeanSketch:
    """Return the mean that a secure sum holds. Rank indices of too few organizations are zero."""

    def mean(module: ModuleShape) -> Factors:
        names = name_of_lora_A(module.name), name_of_lora_B(module.name)
        return Factors(*(total.changes[name].astype(np.float32) for name in names))

    return mean


def with_bases(untrained: Adapter, mean: MeanSketch) -> Adapter:
    """Return the initial adapter with the directions of the mean sketch."""
    with single_threaded_blas():
        modules = {module.name: initial_factors(module, mean(module)) for module in untrained.spec.modules}
    return Adapter(modules, untrained.tensors)
