"""A worker's state folder holds a persistent identity and is locked by one worker at a time."""

import socket
import stat
from pathlib import Path

import pytest

from raflora.common.errors import ConfigError
from raflora.worker.agent.auth.identity import enrol_key_of, lock_state_dir
from raflora.worker.config import client_id_of


def test_a_worker_without_a_name_uses_its_hostname() -> None:
    assert client_id_of("ada") == "ada"
    assert client_id_of("") == socket.gethostname()


def test_the_enrollment_key_is_created_once_and_readable_only_by_its_owner(tmp_path: Path) -> None:
    key = enrol_key_of(tmp_path / "state")

    assert enrol_key_of(tmp_path / "state") == key
    assert enrol_key_of(tmp_path / "other") != key
    assert stat.S_IMODE((tmp_path / "state" / "enrol-key").stat().st_mode) == 0o600


def test_an_invalid_key_file_is_named_in_the_error(tmp_path: Path) -> None:
    (tmp_path / "enrol-key").write_text("")
    with pytest.raises(ConfigError, match="enrol-key: not an enrollment key"):
        enrol_key_of(tmp_path)


def test_two_workers_never_share_a_folder(tmp_path: Path) -> None:
    with (
        lock_state_dir(tmp_path),
        pytest.raises(ConfigError, match="in use by another worker; each needs a folder of its own"),
        lock_state_dir(tmp_path),
    ):
        pass
    with lock_state_dir(tmp_path):
        pass  # the first lock has been released


def test_a_folder_that_cannot_be_created_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with (
        pytest.raises(ConfigError, match="cannot be used: Not a directory"),
        lock_state_dir(tmp_path / "file" / "state"),
    ):
        pass
