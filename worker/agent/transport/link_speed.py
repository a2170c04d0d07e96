"""The measured speed of the site's link, from which it knows how early it must stop training."""

from dataclasses import dataclass

_ASYMMETRY = 4.0  # an uplink is assumed to be this much slower than the downlink, until it has been measured


@dataclass
class LinkSpeed:
    """Seconds per byte of the latest two uploads, and of the slowest download."""

    up: tuple[float, ...] = ()
    down: float = 0.0

    def note_upload(self, size_bytes: int, seconds: float) -> None:
        """Record a finished upload."""
        self.up = (*self.up[-1:], seconds / max(1, size_bytes))

    def note_download(self, size_bytes: int, seconds: float) -> None:
        """Record a finished download. One from the cache takes no time, so the slowest counts."""
        self.down = max(self.down, seconds / max(1, size_bytes))

    def upload_seconds(self, size_bytes: int) -> float:
        """Return the expected time of an upload of this size. A single slow one may have included an outage."""
        return size_bytes * min(self.up, default=_ASYMMETRY * self.down)
