"""The bytes that a simulated client downloads and uploads in a round. Pure."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from raflora.common.lora.codec import Layout
from raflora.common.secure_aggregation.vectors import vector_bytes
from raflora.coordinator.federation.events import AdapterPublished, Event, TaskClaimed
from raflora.coordinator.manifest import Manifest
from raflora.simulation.clients.local_work import BaseChange


def traffic_bytes(manifest: Manifest, rank: int) -> int:
    """Return the size of a slice or update. A frozen lora_A is not counted, because the seed determines it."""
    layout = manifest.layout(rank)
    frozen = sum(rank * module.in_features for module in manifest.spec.modules) if manifest.freezes_lora_A else 0
    return layout.size_bytes - layout.number_bytes * frozen


def download_bytes(manifest: Manifest, rank: int) -> int:
    """Return the number of bytes of an adapter that a client of this rank downloads."""
    return traffic_bytes(manifest, rank) + manifest.remainder_bytes(rank)


def upload_bytes(manifest: Manifest, update: Layout, *, is_narrow: bool = False) -> int:
    """Return the number of bytes that a client uploads for an update of this layout."""
    rank = update.rank
    if is_narrow:
        return vector_bytes(manifest.update_spec, rank, is_narrow=True)
    if manifest.uploads_changes:
        return manifest.update_bytes(rank)
    return traffic_bytes(manifest, rank) + update.size_bytes - manifest.layout(rank).size_bytes


@dataclass(frozen=True)
class BaseDownloads:
    """The base model changes that each client has downloaded. Like the state, it is a fold over the journal."""

    change_bytes: tuple[int, ...] = ()  # per published round; all zero for most methods
    followed: Mapping[str, int] = field(default_factory=dict)  # by client: the latest round whose change it has

    def missed_bytes(self, client_id: str, base: BaseChange) -> int:
        """Return the number of bytes that a client must download to have the accumulated change `base`.

        This is every round's change since the client last fetched a task, or the changed weights if they are smaller.
        """
        weights_bytes = sum(4 * change.size for change in base.values())  # in float32
        return min(sum(self.change_bytes[self.followed.get(client_id, 0) :]), weights_bytes)

    def after(self, event: Event, published: int) -> BaseDownloads:
        """Return the state after an event that occurred when `published` rounds had been published."""
        match event:
            case TaskClaimed(client_id=client_id) if any(self.change_bytes):
                return replace(self, followed={**self.followed, client_id: published})
            case AdapterPublished(report_json=report_json):
                newest = json.loads(report_json)["simulation"]["newest_change_bytes"]
                return replace(self, change_bytes=(*self.change_bytes, newest))
            case _:
                return self
