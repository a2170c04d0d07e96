"""Durable writes and folder syncs, and the errors that disk failures raise."""

import errno
import os
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from raflora.common.errors import StorageFailed, TooBusy
from raflora.common.system import durable
from raflora.common.system.durable import named_failures, sync_folder, write_durably


def test_a_file_is_replaced_atomically_and_leaves_no_temporary_file(tmp_path: Path) -> None:
    file = tmp_path / "new" / "state.json"
    write_durably(file, b"one")
    write_durably(file, b"two")
    assert file.read_bytes() == b"two"
    assert list(file.parent.iterdir()) == [file]


@pytest.mark.parametrize("call", ["fsync", "replace"])
@pytest.mark.parametrize(
    ("number", "error"), [(errno.EIO, StorageFailed), (errno.ENOSPC, TooBusy), (errno.EDQUOT, TooBusy)]
)
def test_a_disk_failure_raises_a_specific_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, number: int, error: type[Exception]
) -> None:
    def fail(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, call, fail)
    with pytest.raises(error, match=r"the disk (is full|failed to persist a write)"):
        write_durably(tmp_path / "state.json", b"one")
    assert not (tmp_path / "state.json").exists()


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("journal.sqlite-head-digits", "journal.sqlite-head-digits"),
        ("a" * 64, "a" * 12),
        ("b" * 64 + ".part", "b" * 12),
    ],
)
def test_a_full_disk_error_names_the_file_and_shortens_only_digests(name: str, said: str) -> None:
    with pytest.raises(TooBusy, match=f"^{said}: the disk is full"), named_failures(Path("/state") / name):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def test_after_a_failed_fsync_of_a_folder_every_later_sync_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The kernel reports a failed write only once, so a second thread's fsync would succeed.
    first_asks = threading.Event()
    may_fail = threading.Event()
    told: list[str] = []

    def fsync(_descriptor: int) -> None:
        if not first_asks.is_set():
            first_asks.set()
            assert may_fail.wait(60)
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def ask() -> None:
        try:
            sync_folder(tmp_path)
        except StorageFailed:
            told.append("failed")
        else:
            told.append("durable")

    with monkeypatch.context() as broken:
        broken.setattr(os, "fsync", fsync)
        threads = [threading.Thread(target=ask) for _ in range(2)]
        threads[0].start()
        assert first_asks.wait(60)
        threads[1].start()
        may_fail.set()
        for thread in threads:
            thread.join(60)
    assert told == ["failed", "failed"]
    with pytest.raises(StorageFailed, match="failed to persist an earlier write"):
        sync_folder(tmp_path)
    monkeypatch.setattr(durable, "_lost", set())  # as in a new process
    sync_folder(tmp_path)


class Turns:
    """A fake lock that runs another caller's action just before it is acquired."""

    def __init__(self, *before: Callable[[], None]) -> None:
        self._before = list(before)

    def __enter__(self) -> None:
        if self._before:
            self._before.pop()()

    def __exit__(self, *_: object) -> None: ...


def test_a_sync_that_began_after_a_request_satisfies_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", synced.append)
    syncs = durable._FolderSyncs()
    monkeypatch.setattr(syncs, "_lock", Turns(lambda: syncs.sync(7, tmp_path)))
    syncs.sync(8, tmp_path)
    assert synced == [7]
    monkeypatch.setattr(syncs, "_lock", Turns(lambda: syncs.sync(7, tmp_path / "other")))
    syncs.sync(8, tmp_path)
    assert synced == [7, 7, 8]


def test_a_sync_that_began_before_a_request_does_not_satisfy_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[int] = []
    syncs = durable._FolderSyncs()

    def fsync(descriptor: int) -> None:
        synced.append(descriptor)
        if descriptor == 7:  # the running sync may have missed the write behind the second request
            syncs.sync(8, tmp_path)

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(syncs, "_lock", Turns())
    syncs.sync(7, tmp_path)
    assert synced == [7, 8]
