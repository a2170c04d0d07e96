"""Small runs of benchmarks/rounds and benchmarks/load/growth measure complete rounds. Linux only."""

import sys
from pathlib import Path

import pytest

from benchmarks.common.processes import Program, ProgramFailed
from benchmarks.load.growth_rounds import FederationSize, measure
from benchmarks.rounds.ours import RoundKind, our_rounds
from benchmarks.rounds.timeline import timeline

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="reads /proc"),
]


@pytest.mark.parametrize("has_no_bytes", [True, False])
def test_a_small_round_ends_with_the_next_task_and_takes_measurable_time(tmp_path: Path, has_no_bytes: bool) -> None:
    with our_rounds(tmp_path / "federation", RoundKind(num_workers=2, has_no_bytes=has_no_bytes)) as ours:
        turns = [ours.turn() for _ in range(5)]
        assert not ours.workers.has_ended
    assert all(turn.wall_seconds > 0 for turn in turns)
    assert sum(turn.cpu_seconds for turn in turns) > 0
    assert ours.workers.has_ended


def test_an_empty_round_only_records_results_and_the_smallest_real_round_aggregates() -> None:
    empty, smallest = ({span.name for span in timeline(case, turns=2)} for case in ("empty", "smallest"))
    assert {"round", "result recorded", "journal commit", "task polled"} <= empty
    assert not {"slice sent", "upload received", "merge"} & empty
    assert {"slice sent", "upload received", "inspection", "merge", "round published"} <= smallest


async def test_growth_counts_time_memory_and_bytes_of_whole_rounds(tmp_path: Path) -> None:
    cost = await measure(tmp_path, FederationSize(clients=3, global_rank=4, modules=1), num_rounds=2)
    assert 0 < cost.merge_seconds < cost.seconds
    assert cost.coordinator_cpu_seconds > 0
    assert cost.peak_mib >= cost.idle_mib > 0


def test_a_program_that_exits_reports_why(tmp_path: Path) -> None:
    command = (sys.executable, "-c", "import sys; sys.exit('no such layer')")
    with Program(command, tmp_path / "log") as program, pytest.raises(ProgramFailed, match="no such layer"):
        program.hear(seconds=30)
