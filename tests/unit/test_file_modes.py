"""Weights and a site's files are their owner's alone, whatever the umask allows."""

import os

import pytest
from canned_coordinator import Canned, serving

from raflora.cli.main import main
from raflora.common.lora.codec import digest_of
from raflora.common.system.durable import write_durably
from raflora.common.transport.transfer import ExpectedBlob, PartFile
from raflora.worker.agent.auth.identity import lock_state_dir


@pytest.fixture(autouse=True)
def _open_umask():
    before = os.umask(0)
    yield
    os.umask(before)


def modes(*paths):
    return {path.stat().st_mode & 0o777 for path in paths}


def test_stored_and_partly_downloaded_files(tmp_path):
    write_durably(tmp_path / "stored", b"weights")
    PartFile(tmp_path / "part", ExpectedBlob(digest_of(b"weights"), 7, whose="adapter")).close()
    assert modes(*tmp_path.iterdir()) == {0o600}


@pytest.mark.parametrize(("before", "after"), [(None, 0o700), (0o755, 0o700), (0o750, 0o750)])
def test_a_state_folder(tmp_path, before, after):
    if before:
        (tmp_path / "state").mkdir(before)
    with lock_state_dir(tmp_path / "state"):
        assert modes(tmp_path / "state") == {after}


def test_an_export_into_a_new_and_an_existing_folder(tmp_path):
    canned = Canned()
    canned.publish(rank=4)
    (tmp_path / "old").mkdir()
    with serving(canned) as address:
        for name in ("new", "old"):
            assert main(["export", str(tmp_path / name), "--coordinator", address]) == 0
    assert (modes(tmp_path / "new"), modes(*tmp_path.glob("*/*"))) == ({0o700}, {0o600})
