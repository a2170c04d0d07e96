"""What a chat model's global adapter keeps of its base model, as the sites report it when training has ended."""

from dataclasses import dataclass

from raflora.common.reports.retention import Retention


@dataclass(frozen=True)
class RetentionReported:
    """The journal event for a site's check of this round's adapter."""

    round: int
    retention: Retention

    def replaces(self, earlier: "RetentionReported | None") -> bool:
        """Return whether this check is shown. Rounding differs between the sites, and the worst result counts."""
        return earlier is None or earlier.round != self.round or self._severity > earlier._severity

    @property
    def _severity(self) -> tuple[bool, int, int]:
        found = self.retention
        return found.has_clear_loss, sum(found.base) - sum(found.kept), sum(found.base)
