"""What a plan is computed from: the settings, the shapes of the layers, the sites and their links."""

from dataclasses import dataclass, field

from raflora.cli.planning.round_time import Cores
from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.core_matrix import slice_spec
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.rules import part_of
from raflora.coordinator.federation.state import Profile
from raflora.worker.device.footprint import BaseFacts, StepSetting


@dataclass(frozen=True)
class PlannedSite:
    """A site in the plan, with the rank at which it will train."""

    name: str
    rank: int
    reason: str
    profile: Profile  # its `measured` field comes from `raflora probe`
    knows_examples: bool = False  # whether profile.num_examples was given


@dataclass(frozen=True)
class Links:
    """Network bandwidth, in Mbit/s in each direction."""

    site_mbit: float = 100.0
    coordinator_mbit: float = 1000.0

    def seconds(self, size_bytes: int, cohort_bytes: int) -> float:
        """Return one site's transfer time while the whole cohort shares the coordinator's link."""
        return max(8e-6 * size_bytes / self.site_mbit, 8e-6 * cohort_bytes / self.coordinator_mbit)


@dataclass(frozen=True)
class PlanInputs:
    """All inputs of a plan."""

    config: CoordinatorConfig
    spec: AdapterSpec
    base: BaseFacts
    setting: StepSetting
    sites: tuple[PlannedSite, ...]
    links: Links = Links()
    records_per_person: float = 1.0
    cores: Cores = field(default_factory=Cores)
    growth: float = 1.0  # the largest factor by which the coordinator may lengthen the run

    @property
    def trained_spec(self) -> AdapterSpec:
        """The shapes of the tensors that are transferred and aggregated (see Manifest)."""
        return slice_spec(self.spec, self.setting.trained_parts, self.config.adapter.global_rank)

    @property
    def cohort(self) -> int:
        """The number of sites in a round."""
        rounds = self.config.rounds
        return min(len(self.sites), max(rounds.min_clients, part_of(rounds.fraction, len(self.sites))))
