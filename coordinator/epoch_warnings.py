"""What an operator must know when each round trains on a part of a site's records."""

from raflora.common.reports.leakage import UNTRAINED_RECORDS
from raflora.coordinator.federation.state import State
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.watching.participation import participation_in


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
