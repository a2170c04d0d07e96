"""`benchmarks.recovery --replay` on small simulated runs."""

from dataclasses import replace
from pathlib import Path

import pytest
from numpy_site import NumpyWork, material_on, run_plan

from benchmarks.recovery import first_rollback
from raflora.simulation.clients.local_work import LocalTask, LocalUpdate
from raflora.simulation.engine.run import execute_run


class Rising(NumpyWork):
    """Reports a training loss that doubles in round 2, which only the milder threshold detects."""

    def train(self, task: LocalTask) -> LocalUpdate:
        return replace(super().train(task), train_loss=1.0 if len(self.trained) <= 12 else 2.0)


@pytest.mark.parametrize(
    ("work", "rate", "why"),
    [(NumpyWork, 1e-2, ""), (Rising, 1e-3, ""), (Rising, 1e-2, "the training loss of most sites jumped in round 2")],
)
def test_a_replay_uses_the_usual_rate_of_init(tmp_path: Path, work: type[NumpyWork], rate: float, why: str) -> None:
    plan = run_plan(training__learning_rate=rate, rounds__num_rounds=4, rounds__evaluate_every=4, clients__per_round=12)
    (tmp_path / "experiment.json").write_text(plan.experiment.model_dump_json())
    execute_run(plan, material_on(work()), tmp_path / "runs" / "same" / "only")
    assert first_rollback(next(tmp_path.rglob("journal.sqlite"))) == why
