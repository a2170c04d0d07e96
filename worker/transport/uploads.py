"""One file's way to the coordinator: in calls of bounded length, resumed at what is durable there."""

from dataclasses import dataclass
from pathlib import Path

import structlog

from raflora.common.errors import CorruptTransfer, UnknownBlob, WrongOffset
from raflora.common.system.failpoints import reach
from raflora.worker.messages import Blob, Outcome, Update
from raflora.worker.transport.client import CoordinatorClient
from raflora.worker.transport.object_store import Transfers
from raflora.worker.transport.retry import Contact

MAX_DAMAGED_UPLOADS = 3
MAX_STALLS = 5  # calls that were answered, but nothing more was durable afterwards

log = structlog.get_logger()


@dataclass(frozen=True)
class Upload:
    """What goes where."""

    path: Path
    blob: Blob
    lease_token: int


async def send(upload: Upload, client: CoordinatorClient, contact: Contact, transfers: Transfers | None = None) -> None:
    """Returns when every byte is durable at the coordinator; a lost connection only takes longer.

    `transfers` may know a way past it.

    Raises CorruptTransfer if the coordinator keeps refusing the bytes, LeaseSuperseded if it gave a newer lease.
    """

    told: int | None = None  # by the call before, if it ended well; else the upload is announced (again)

    async def go_on() -> int:
        nonlocal told
        committed, told = told, None
        if committed is None:
            committed = await _begun(upload, client, transfers)
            if committed >= upload.blob.size_bytes:
                return committed
        with upload.path.open("rb") as source:
            source.seek(committed)
            committed = await client.upload(upload.blob, committed, source)
        reach("upload.sent")
        told = committed
        return committed

    committed = furthest = stalls = damaged = 0
    while committed < upload.blob.size_bytes:
        try:
            committed = await contact.insist(go_on)
        except WrongOffset as error:  # a repeated call whose first attempt did arrive
            committed = error.committed_bytes
        except UnknownBlob as error:  # the coordinator began anew between the announcement and the bytes
            log.info("an upload is announced again", why=str(error))
        except CorruptTransfer as error:
            log.warning("an upload arrived damaged", error=str(error))
            committed, furthest, damaged = 0, 0, damaged + 1
            if damaged >= MAX_DAMAGED_UPLOADS:
                raise
            continue
        # Not against the call before: an offset that goes back and forth would keep us sending for ever.
        stalls = 0 if committed > furthest else stalls + 1
        furthest = max(furthest, committed)
        if stalls >= MAX_STALLS:
            raise CorruptTransfer(
                f"upload: {stalls} answered calls and still {committed} of {upload.blob.size_bytes} bytes are durable"
            )


async def _begun(upload: Upload, client: CoordinatorClient, transfers: Transfers | None) -> int:
    reach("upload.beginning")
    committed = await client.begin_upload(upload.lease_token, upload.blob)
    reach("upload.begun")
    if transfers is None or committed >= upload.blob.size_bytes:
        return committed
    return await transfers.upload(upload.path, upload.blob, committed)


async def submit(update: Update, path: Path, client: CoordinatorClient, contact: Contact) -> Outcome:
    """Commits what was sent; a coordinator that took over and does not have it gets it once more."""
    for _ in range(MAX_STALLS):
        try:
            return await contact.insist(lambda: client.submit_update(update))
        except UnknownBlob as error:
            log.info("an upload is sent again", why=str(error))
            await send(Upload(path, update.blob, update.task.lease_token), client, contact)
    return await contact.insist(lambda: client.submit_update(update))
