"""The inputs of a round's server momentum (aggregation/momentum.py), taken from the settings and the store."""

from collections.abc import Callable

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import StoredAdapter
from raflora.coordinator.aggregation.methods import make_method
from raflora.coordinator.aggregation.momentum import Momentum, coefficient_of
from raflora.coordinator.federation.step import Aggregate
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.stores.blobs import FileBlobs


def momentum_of(
    command: Aggregate, manifest: Manifest, adapter_of: Callable[[str], Adapter | StoredAdapter]
) -> Momentum | None:
    """Return the round's momentum, or None if it has none. `adapter_of` finds a published adapter by its digest.

    Round 1's change is not repeated: it is what all sites agree on, so averaging does not shorten it.
    """
    weights = [each.update.covered_examples for each in command.inputs]
    num_classes = layer.num_classes if (layer := manifest.closed_form_layer) else 0
    beta = coefficient_of(manifest.aggregation.momentum, weights, manifest.recipe, num_classes)
    if not beta or not command.earlier_digest or not make_method(manifest.aggregation.options).averages_changes:
        return None
    return Momentum(beta, adapter_of(command.earlier_digest), is_nesterov=manifest.recipe.is_chat)


def stored_momentum(command: Aggregate, manifest: Manifest, blobs: FileBlobs) -> Momentum | None:
    """Return the round's momentum from the store. Blocking. Raises CorruptStore if the adapter changed on disk."""
    return momentum_of(command, manifest, lambda digest: StoredAdapter(blobs.verify(digest), manifest.global_layout))
