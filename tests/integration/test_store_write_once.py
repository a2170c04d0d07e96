"""The coordinator rejects an object store that ignores `If-None-Match`, and accepts every other store."""

from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from object_store import BUCKET, Shelf, object_store

from raflora.common.errors import ConfigError, StoreAway
from raflora.coordinator.stores.object_store import bucket
from raflora.coordinator.stores.object_store.bucket import Bucket
from raflora.coordinator.stores.object_store.cached import CachedBlobs
from raflora.coordinator.stores.object_store.owner import OWNER_FILE, Owner

URL = f"s3://{BUCKET}/digits"


@pytest.fixture
def shelf(monkeypatch: pytest.MonkeyPatch) -> Iterator[Shelf]:
    monkeypatch.setattr(bucket, "_RETRIES", 0)
    monkeypatch.setattr(bucket, "REST_SECONDS", 0.0)
    with object_store() as shelf:
        yield shelf


def blobs_of(federation: str, folder: Path) -> CachedBlobs:
    return CachedBlobs(folder / federation, Bucket(URL), Owner(federation, "database"), "")


def ignore_conditions(shelf: Shelf) -> None:
    store = shelf._store

    def answer(environ: dict[str, Any], start_response: Callable[..., Any]) -> Any:
        environ.pop("HTTP_IF_NONE_MATCH", None)
        return store(environ, start_response)

    shelf._store = answer


def test_a_store_that_overwrites_is_rejected_at_every_start(tmp_path: Path, shelf: Shelf) -> None:
    ignore_conditions(shelf)
    for _ in range(2):
        with pytest.raises(ConfigError, match="ignores If-None-Match"):
            blobs_of("digits", tmp_path).put(b"an adapter")
    assert shelf.objects() == [f"digits/{OWNER_FILE}"]


def test_a_second_federation_changes_nothing_in_a_store_that_overwrites(tmp_path: Path, shelf: Shelf) -> None:
    blobs_of("digits", tmp_path).put(b"an adapter")
    before = shelf.objects(), Bucket(URL).read(OWNER_FILE)
    ignore_conditions(shelf)
    with pytest.raises(ConfigError, match="holds the adapters of federation 'digits'"):
        blobs_of("letters", tmp_path).settle([])
    assert (shelf.objects(), Bucket(URL).read(OWNER_FILE)) == before


@pytest.mark.parametrize("fault", ["full", "gone"])
@pytest.mark.parametrize("failing", range(3))
def test_a_failed_request_is_not_mistaken_for_a_store_that_overwrites(
    tmp_path: Path, shelf: Shelf, fault: str, failing: int
) -> None:
    for _ in ("a new prefix", "a claimed prefix"):
        blobs = blobs_of("digits", tmp_path)
        requests = count()
        shelf.fault = lambda _method, _path, requests=requests: fault if next(requests) == failing else ""
        with pytest.raises(StoreAway):
            blobs.claim()
        blobs.claim()
    assert shelf.objects() == [f"digits/{OWNER_FILE}"]


def test_a_claim_reads_no_missing_object(tmp_path: Path, shelf: Shelf) -> None:
    # Under the documented policy, Ceph answers such a read with status 403.
    blobs_of("digits", tmp_path).claim()
    assert not [method for method, path in shelf.requests if path.endswith(OWNER_FILE) and method != "PUT"]
