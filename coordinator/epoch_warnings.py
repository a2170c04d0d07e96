"""What an operator must know when each round trains on a part of a site's records."""

from raflora.common.reports.leakage import UNTRAINED_RECORDS
from raflora.coordinator.federation.rounds import Kind
from raflora.coordinator.federation.state import State
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.watching.participation import participation_in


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


def coverage_warning(manifest: Manifest, state: State) -> str:
    """Return a warning for a leakage test if the global adapter has not been trained on every record, or else ""."""
    rounds = state.lineage_of(state.adapter_round)
    if rounds and state.training and state.training.passes is not None:
        sites = participation_in(state, manifest, state.adapter_round)
        fewest = round(min(site.passes for site in sites if site.updates), 2)
        return f"The adapter holds {fewest:g} passes over a site's records. {UNTRAINED_RECORDS}" if fewest < 1 else ""
    if cut := sum(each.update.partial is not None for n in rounds for each in state.history[n - 1].contributions):
        return f"The adapter holds {cut} partial updates. {UNTRAINED_RECORDS}"
    parts = manifest.epoch_parts
    covered = len({number % parts for number in rounds})
    if covered in {0, parts} or (state.training or manifest.training).local_steps:
        return ""
    return f"The adapter's rounds covered {covered} of the {parts} parts of an epoch. {UNTRAINED_RECORDS}"
