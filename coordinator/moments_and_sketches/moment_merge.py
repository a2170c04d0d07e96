"""The merge by input moments of updates that the coordinator can read."""

from collections.abc import Sequence
from dataclasses import dataclass

from raflora.common.lora.adapter import Array
from raflora.common.moments_and_sketches.moments import merged_core, name_of_moments
from raflora.coordinator.aggregation.site_updates import SiteUpdate, SiteUpdates


@dataclass(frozen=True)
class UpdatesWithMoments(SiteUpdates):
    """Updates of which at least one holds the input moments of its cores."""

    senders: frozenset[str] = frozenset()  # the ids of the sites whose updates do

    def _tensors_of(self, module: str) -> tuple[str, ...]:
        return *super()._tensors_of(module), name_of_moments(module)

    def _core(self, module: str) -> Array:
        name = name_of_moments(module)
        moments = (site.content.tensor(name) if site.client_id in self.senders else None for site in self.sites)
        return merged_core(zip(self._core_weights, self._cores(module), moments, strict=True))


def updates_of(sites: Sequence[SiteUpdate], has_cores: bool, senders: frozenset[str]) -> SiteUpdates:
    """Return the inputs of a merge. `senders` are the sites whose updates hold input moments."""
    return UpdatesWithMoments(sites, has_cores, senders=senders) if senders else SiteUpdates(sites, has_cores)
