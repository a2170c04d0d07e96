"""The traffic benchmark for PostgreSQL and an object store measures complete rounds and harms no federation."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from object_store import BUCKET, Shelf, object_store
from postgres import needs_postgres

from benchmarks import store_line
from raflora.coordinator.stores.object_store import bucket
from raflora.coordinator.stores.object_store.owner import OWNER_FILE

URL = f"s3://{BUCKET}/digits"


@pytest.fixture
def shelf() -> Iterator[Shelf]:
    with object_store() as shelf:
        yield shelf


def test_a_measurement_of_traffic_empties_no_prefix_in_use(shelf: Shelf, capsys: pytest.CaptureFixture[str]) -> None:
    bucket.Bucket(URL).create(OWNER_FILE, b"{}")
    with pytest.raises(SystemExit):
        store_line.main([URL])
    assert "is in use, and would be emptied" in capsys.readouterr().err
    assert shelf.objects() == [f"digits/{OWNER_FILE}"]


@needs_postgres
@pytest.mark.nightly
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_measurement_counts_what_the_coordinator_sends_to_sites_store_and_database(
    shelf: Shelf, database: str
) -> None:
    command = [sys.executable, "-m", "benchmarks.store_line", URL, "--journal", database, "--format", "json"]
    command += ["--clients", "4", "--modules", "2", "--rounds", "1"]
    done = subprocess.run(
        command, cwd=Path(store_line.__file__).parents[1], capture_output=True, timeout=240, check=False
    )
    assert done.returncode == 0, done.stderr
    measured = json.loads(done.stdout)
    rounds = {each["arm"]: each for each in measured["rounds"]}
    update_bytes = measured["update_bytes"]
    assert {each["in_bytes"] // update_bytes for each in rounds.values()} == {4}
    # Four slices go to the sites. Four updates and the next adapter, which equals its slice here, go to the store.
    sent = {arm: each["out_bytes"] // update_bytes for arm, each in rounds.items()}
    assert sent == {"disk": 4, "journal": 4, "store": 9, "direct": 1}
    assert rounds["journal"]["out_bytes"] > rounds["disk"]["out_bytes"] + 2_000
    assert shelf.objects() == []
