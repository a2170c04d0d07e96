"""The warning against a change of settings after which two rounds' input moments could reveal single records."""

from raflora.coordinator.federation.rounds import Kind
from raflora.coordinator.federation.state import State
from raflora.coordinator.manifest import Manifest


def overlap_warning(manifest: Manifest, state: State) -> str:
    """Return a warning if the next round's records would overlap the parts that the latest one used, or else ""."""
    is_training = state.open is not None and state.open.kind is Kind.TRAIN
    latest = state.open if is_training else state.history[-1] if state.history else None
    has_blocks = state.training is not None and state.training.passes is not None
    if not manifest.uses_moments or (manifest.epoch_parts == 1 and not has_blocks) or latest is None:
        return ""
    used = latest.training or manifest.training
    new = state.training or manifest.training
    if used.local_steps or (new.batch_size == used.batch_size and not new.local_steps):
        return ""
    return (
        "These settings change the parts of an epoch. Two rounds can then differ by a few records, which their input "
        f"moments can reveal. To keep the parts, set training.batch_size={used.batch_size} training.local_steps=0 "
        "before the next round"
    )
