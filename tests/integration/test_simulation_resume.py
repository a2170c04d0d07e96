"""A killed simulation resumes and produces the same bytes and result rows as an uninterrupted one."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import numpy_site
import pytest
from numpy_site import NumpyWork, material_on, run_plan

from raflora.coordinator.stores.journal import SqlJournal
from raflora.simulation.engine.run import execute_run
from raflora.simulation.results import read_results

pytestmark = pytest.mark.search


def kill_in_the_middle(folder: Path, method: str, at_training: int) -> None:
    """Start the run in a subprocess and send it SIGKILL while a client trains."""
    command = [sys.executable, numpy_site.__file__, str(folder), method, str(at_training)]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "OMP_NUM_THREADS": "1"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment, text=True) as process:
        assert process.stdout is not None
        assert any(line == "asleep\n" for line in process.stdout), "it ended before it could be killed"
        process.send_signal(signal.SIGKILL)


def kinds_in(folder: Path) -> list[tuple[int, str]]:
    journal = SqlJournal(f"sqlite:///{folder / 'journal.sqlite'}")
    try:
        return [(entry.sequence, entry.kind) for entry in journal.read("points")]
    finally:
        journal.close()


@pytest.mark.parametrize(("method", "at_training"), [("raflora", 20), ("fedex-lora", 9), ("flexlora", 2)])
def test_a_killed_run_ends_as_an_undisturbed_one(method: str, at_training: int, tmp_path: Path) -> None:
    plan = run_plan(method={"method": method})
    whole = tmp_path / "whole"
    killed = tmp_path / "killed"
    execute_run(plan, material_on(NumpyWork()), whole)
    kill_in_the_middle(killed, method, at_training)
    assert not (killed / "finished").exists()

    work = NumpyWork()
    execute_run(plan, material_on(work), killed)

    assert len(work.trained) == 24 - at_training // 6 * 6, "only the interrupted round is trained again"
    one = read_results(whole)
    other = read_results(killed)
    assert (one.rounds, one.partitions, one.accuracy) == (other.rounds, other.partitions, other.accuracy)
    assert kinds_in(killed) == kinds_in(whole)
    blobs = [{path.name for path in (folder / "blobs").glob("??/*")} for folder in (whole, killed)]
    assert blobs[0] == blobs[1]
