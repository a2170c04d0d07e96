"""A write that the object store rejects with a conflict counts as stored only if the object exists."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from object_store import BUCKET, Shelf, object_store
from obstore.store import S3Store

from raflora.common.errors import StoreAway
from raflora.coordinator.stores.object_store.bucket import Bucket
from raflora.coordinator.stores.object_store.cached import CachedBlobs
from raflora.coordinator.stores.object_store.owner import OWNER_FILE, Owner

URL = f"s3://{BUCKET}/digits"
UPDATE = b"an update"


@pytest.fixture
def shelf() -> Iterator[Shelf]:
    with object_store() as shelf:
        yield shelf


def blobs_in(folder: Path) -> CachedBlobs:
    return CachedBlobs(folder, Bucket(URL), Owner("digits", "database"), "")


def conflict_once(shelf: Shelf, suffix: str, stored: bytes | None = None) -> None:
    """Answer the next PUT of a name with this suffix with status 409, after storing `stored` under that name."""
    store = shelf._store

    def answer(environ: dict[str, Any], start_response: Callable[..., Any]) -> Any:
        if environ["REQUEST_METHOD"] != "PUT" or not environ["PATH_INFO"].endswith(suffix):
            return store(environ, start_response)
        shelf._store = store
        environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))
        if stored is not None:
            S3Store(BUCKET).put(environ["PATH_INFO"].removeprefix(f"/{BUCKET}/"), stored)
        start_response("409 Conflict", [("Content-Type", "application/xml")])
        return [b"<Error><Code>ConditionalRequestConflict</Code></Error>"]

    shelf._store = answer


@pytest.mark.parametrize(("suffix", "stored"), [("-00001", None), ("-00001", UPDATE[:2]), (OWNER_FILE, None)])
def test_a_conflict_without_the_object_is_a_transient_error(
    tmp_path: Path, shelf: Shelf, suffix: str, stored: bytes | None
) -> None:
    blobs = blobs_in(tmp_path / "leader")
    conflict_once(shelf, suffix, stored)
    with pytest.raises(StoreAway):
        blobs.put(UPDATE)
    assert "ConditionalRequestConflict" in blobs.last_error
    digest = blobs.put(UPDATE)
    assert blobs_in(tmp_path / "successor").verify(digest).read_bytes() == UPDATE


def test_a_conflict_with_a_successful_earlier_attempt_counts_as_stored(tmp_path: Path, shelf: Shelf) -> None:
    conflict_once(shelf, "-00001", UPDATE)
    digest = blobs_in(tmp_path / "leader").put(UPDATE)
    assert blobs_in(tmp_path / "successor").verify(digest).read_bytes() == UPDATE
