"""`execute_on_model` with real training, on scikit-learn's digits and the demo's base model."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import own_simulated
import pytest

pytest.importorskip("sklearn")
torch = pytest.importorskip("torch")

from raflora.simulation.clients.custom_work import CustomScriptWork  # noqa: E402
from raflora.simulation.clients.torch_work import load_work  # noqa: E402
from raflora.simulation.data.prepare import Files, PreparedExperiment, prepare  # noqa: E402
from raflora.simulation.engine.play import execute_on_model, work_of  # noqa: E402
from raflora.simulation.experiment import ExperimentConfig  # noqa: E402 - after the skips
from raflora.simulation.results import Results, read_results  # noqa: E402
from raflora.simulation.schedule import first_plans  # noqa: E402

pytestmark = [pytest.mark.nightly, pytest.mark.torch, pytest.mark.timeout(300)]

EXPERIMENT = ExperimentConfig.model_validate(
    {
        "name": "small",
        "seeds": [1],
        "model": {"path": "digits", "task": "image-classification", "device": "cpu", "offline": True},
        "data": {"train": "digits", "test": "digits", "max_test": 60, "validation": 0.2},
        "clients": {"count": 6, "ranks": [2, 4, 8], "per_round": 3},
        "rounds": {"num_rounds": 2, "evaluate_every": 1},
        "training": {"learning_rate": 4e-3, "local_steps": 4, "batch_size": 16},
        "arms": [{"name": "raflora"}, {"name": "flora", "method": "flora"}, {"name": "ffa", "method": "ffa-lora"}],
    }
)
RAFLORA, FLORA, FFA = first_plans(EXPERIMENT)


@pytest.fixture(autouse=True)
def _one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)  # the exact results can depend on the thread count
    yield
    torch.set_num_threads(before)


@pytest.fixture(scope="module")
def prepared(tmp_path_factory: pytest.TempPathFactory) -> PreparedExperiment:
    folder = tmp_path_factory.mktemp("material")
    return prepare(EXPERIMENT, Files(folder, folder / "cache", folder / "base"), lambda *_: None)


def test_runs_share_a_model_and_leave_no_trace_on_it(prepared: PreparedExperiment, tmp_path: Path) -> None:
    def measured(name: str) -> tuple[object, ...]:
        results: Results = read_results(tmp_path / name)
        return results.rounds, results.partitions, results.accuracy

    first = execute_on_model(RAFLORA, prepared, tmp_path / "alone")
    assert (first.status, first.rounds, first.global_rank, first.smallest_rank) == ("finished", 2, 8, 2)
    work = load_work(prepared, lora_rank=4)
    for plan, name in ((FLORA, "flora"), (FFA, "ffa"), (RAFLORA, "after the others")):
        assert execute_on_model(plan, prepared, tmp_path / name, work=work).status == "finished"
    assert measured("after the others") == measured("alone")
    assert (
        len({row.train_loss for name in ("alone", "flora", "ffa") for row in read_results(tmp_path / name).rounds}) > 3
    )


def test_a_custom_training_script_trains_all_clients(prepared: PreparedExperiment, tmp_path: Path) -> None:
    given = EXPERIMENT.model_dump()
    given["model"]["script"] = (own_simulated.__file__, str(tmp_path / "seen"))
    given["model"]["target_modules"] = ("up", "down")
    given["clients"]["ranks"] = (2, 4)
    given["arms"] = [
        {"name": "whole", "download": "whole", "shrinkage": "sqrt-share"},
        {"name": "core", "method": "core"},
        {"name": "core beside", "download": "whole", "core": True, "global_rank": 6},
    ]
    given["training"] = {"learning_rate": 0.05, "local_steps": 10}
    experiment = ExperimentConfig.model_validate(given)
    material = replace(prepared, target_modules=("up", "down"))
    work = work_of(experiment, material, lora_rank=4)
    assert isinstance(work, CustomScriptWork)
    for plan in first_plans(experiment):
        row = execute_on_model(plan, material, tmp_path / plan.key.arm, work=work)
        assert (row.status, row.rounds) == ("finished", 2)
        rounds = read_results(tmp_path / plan.key.arm).rounds
        assert rounds[-1].train_loss < rounds[0].train_loss
    work.close()
    seen = [line.split() for line in (tmp_path / "seen").read_text().splitlines()]  # the script ran to its end
    assert len(seen) == 18
    assert {rank for rank, _ in seen} <= {"2", "4"}
    assert all(0 < int(count) < 1700 for _, count in seen)
