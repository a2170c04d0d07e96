"""What an operator must know when each round trains on a part of a site's records."""

from raflora.coordinator.federation.state import State
from raflora.coordinator.manifest import Manifest


def overlap_warning(manifest: Manifest, before: State, after: State) -> str:
    """Return a warning if a change of the settings moves the boundaries of parts that were used, or else ""."""
    old = before.training or manifest.training
    new = after.training or manifest.training
    has_started = before.round > 0 or before.open is not None
    if manifest.epoch_parts == 1 or not has_started or new.local_steps or new.batch_size == old.batch_size:
        return ""
    return (
        "Another batch size changes the parts of an epoch. Two rounds can then differ by a few records, which their "
        f"input moments can reveal. To keep the parts, set training.batch_size={old.batch_size} before the next round"
    )


def coverage_warning(manifest: Manifest, state: State) -> str:
    """Return a warning for a leakage test if the global adapter has not been trained on every part, or else ""."""
    parts = manifest.epoch_parts
    covered = len({number % parts for number in state.lineage_of(state.adapter_round)})
    if covered in {0, parts} or (state.training or manifest.training).local_steps:
        return ""
    return (
        f"The adapter's rounds covered {covered} of the {parts} parts of an epoch. Any records that they left out "
        "count as training records, which understates the leakage."
    )
