"""The results file that lets a benchmark resume."""

from benchmarks.common.resumable_arms import run_missing_arms


def test_an_arm_runs_once_for_each_setting(tmp_path):
    file = tmp_path / "runs/results.jsonl"
    run_missing_arms(file, {"ranks": [4]}, ["a", "a"], lambda _: {"loss": 1})
    run_missing_arms(file, {"ranks": [4]}, ["a", "b"], lambda _: {"loss": 2})
    rows = run_missing_arms(file, {"ranks": [8]}, ["a"], lambda _: {"loss": 3})
    assert [(row["arm"], row["loss"]) for row in rows] == [("a", 1), ("b", 2), ("a", 3)]
