"""Resumable uploads: a file is sent in calls of limited size, each starting at the coordinator's durable offset."""

from dataclasses import dataclass
from pathlib import Path

import structlog

from raflora.common.errors import CorruptTransfer, UnknownBlob, WrongOffset
from raflora.common.system.failpoints import reach
from raflora.worker.agent.messages import Blob, Outcome, Update
from raflora.worker.agent.transport.client import CoordinatorClient
from raflora.worker.agent.transport.object_store import Transfers
from raflora.worker.agent.transport.retry import Retrier

MAX_DAMAGED_UPLOADS = 3
MAX_STALLS = 5  # consecutive answered calls that did not advance the durable offset

log = structlog.get_logger()


@dataclass(frozen=True)
class Upload:
    """A file to upload under a lease."""

    path: Path
    blob: Blob
    lease_token: int


async def send(upload: Upload, client: CoordinatorClient, retrier: Retrier, transfers: Transfers | None = None) -> None:
    """Upload a file and return once the coordinator has stored every byte durably. Lost connections are retried.

    With `transfers`, the bytes may go directly to the object store.

    Raises CorruptTransfer if the coordinator keeps rejecting the bytes, and LeaseSuperseded if it issued a newer lease.
    """

    last_offset: int | None = None  # offset from the last successful call; None: the upload must be announced (again)

    async def send_next() -> int:
        nonlocal last_offset
        committed = last_offset
        last_offset = None
        if committed is None:
            committed = await _begun(upload, client, transfers)
            if committed >= upload.blob.size_bytes:
                return committed
        with upload.path.open("rb") as source:
            source.seek(committed)
            committed = await client.upload(upload.blob, committed, source)
        reach("upload.sent")
        last_offset = committed
        return committed

    committed = furthest = stalls = damaged = 0
    while committed < upload.blob.size_bytes:
        try:
            committed = await retrier.run(send_next)
        except WrongOffset as error:  # a retried call whose first attempt did arrive
            committed = error.committed_bytes
        except UnknownBlob as error:  # the coordinator restarted between the announcement and the data
            log.info("an upload is announced again", why=str(error))
        except CorruptTransfer as error:
            log.warning("an upload arrived damaged", error=str(error))
            committed = 0
            furthest = 0
            damaged += 1
            if damaged >= MAX_DAMAGED_UPLOADS:
                raise
            continue
        # Compare with the furthest offset, not the previous one: an oscillating offset would otherwise loop forever.
        stalls = 0 if committed > furthest else stalls + 1
        furthest = max(furthest, committed)
        if stalls >= MAX_STALLS:
            raise CorruptTransfer(
                f"upload: stalled at {committed} of {upload.blob.size_bytes} bytes after {stalls} answered calls"
            )


async def _begun(upload: Upload, client: CoordinatorClient, transfers: Transfers | None) -> int:
    reach("upload.beginning")
    committed = await client.begin_upload(upload.lease_token, upload.blob)
    reach("upload.begun")
    if transfers is None or committed >= upload.blob.size_bytes:
        return committed
    return await transfers.upload(upload.path, upload.blob, committed)


async def submit(update: Update, path: Path, client: CoordinatorClient, retrier: Retrier) -> Outcome:
    """Submit an uploaded update. If the coordinator lacks the file after a failover, upload it again."""
    for _ in range(MAX_STALLS):
        try:
            return await retrier.run(lambda: client.submit_update(update))
        except UnknownBlob as error:
            log.info("an upload is sent again", why=str(error))
            await send(Upload(path, update.blob, update.task.lease_token), client, retrier)
    return await retrier.run(lambda: client.submit_update(update))
