"""The owner file, which ties a state folder to one federation so that another federation never sweeps its blobs.

Blobs are named only by their digests, so only the owner's journal knows which of them are still needed.
"""

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from raflora.common.errors import ConfigError, CorruptStore
from raflora.common.system.durable import sweep_parts, write_durably
from raflora.common.system.failpoints import reach
from raflora.coordinator.stores.blobs import FileBlobs

OWNER_FILE = "owner.json"


@dataclass(frozen=True)
class Owner:
    """A federation and the location of its journal."""

    federation: str
    journal: str  # without a password; empty if the journal is in the state folder
    copy_id: str = ""  # see State; recorded in an object store, to tell a restored journal from its original

    def __str__(self) -> str:
        return f"federation {self.federation!r} (journal {self.journal or 'in the folder'})"


def claim_state_folder(folder: Path, owner: Owner, blobs: FileBlobs) -> None:
    """Record the folder's owner durably. Call this while holding the folder's lock, before any sweep.

    Raises ConfigError if the folder holds another owner's blobs. A folder without blobs can change owners.
    """
    sweep_parts(folder)
    file = folder / OWNER_FILE
    if file.is_file():
        found = owner_of(folder)
        if found == owner:
            return
        if blobs.digests():
            raise ConfigError(
                f"state_dir: {folder} holds the adapters of {found}, but this is {owner}; give this coordinator "
                "another state_dir, or start it with the name and store.journal of that federation"
            )
    write_durably(file, json.dumps(asdict(owner)).encode(), mode=0o600)
    reach("folder.claimed")


def owner_of(folder: Path) -> Owner:
    """Return the owner of a state folder. Raises CorruptStore if the owner file is invalid."""
    file = folder / OWNER_FILE
    try:
        fields = json.loads(file.read_bytes())
        return Owner(str(fields["federation"]), str(fields["journal"]))
    except (ValueError, KeyError, TypeError) as error:
        raise CorruptStore(f"{file}: not a valid raflora owner file: {error!r}") from None
