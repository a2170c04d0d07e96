"""The trainer as its agent sees it: a process with two pipes that does real training."""

import dataclasses
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tiny_models import PLAN, VIT_ORDER, save_vit, side_images

from raflora.common.lora.adapter import Adapter, AdapterSpec, ModuleShape, TensorShape, initial_adapter, slice_adapter
from raflora.common.lora.codec import Layout, WireDtype, decode, encode
from raflora.common.settings import trainer_fork_server
from raflora.common.system.fork_server import via_fork_server
from raflora.worker.agent.supervision.process import DEFAULT_COMMAND
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.site_state import egress
from raflora.worker.trainer_protocol import (
    Answer,
    Evaluate,
    Evaluated,
    Failed,
    Load,
    Loaded,
    Privacy,
    ProgressMade,
    Request,
    Stop,
    Train,
    Trained,
    answer_from_line,
    to_line,
)

pytestmark = [pytest.mark.search, pytest.mark.torch, pytest.mark.timeout(300)]

RANK = 4


class TrainerProcess:
    """One trainer, and a folder with its model and data."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        command = via_fork_server(trainer_fork_server(), DEFAULT_COMMAND)
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def send(self, line: bytes) -> None:
        assert self.process.stdin
        self.process.stdin.write(line)
        self.process.stdin.flush()

    def answers(self) -> Iterator[Answer]:
        """Yield answers until the pipe closes."""
        assert self.process.stdout
        yield from map(answer_from_line, self.process.stdout)

    def ask(self, request: Request) -> Answer:
        """Send a request and return its final answer."""
        self.send(to_line(request))
        return next(answer for answer in self.answers() if not isinstance(answer, ProgressMade))

    def load(self) -> Load:
        config = WorkerConfig(
            name="ada",
            rank=RANK,
            threads=1,
            model=ModelConfig(path=str(self.folder), device="cpu", offline=True),
            data=DataConfig(train=str(self.folder / "train.jsonl")),
        )
        return Load(config.model_dump_json(), VIT_ORDER)

    def train(self, rank: int = RANK, **plan: Any) -> Train:
        return Train(
            slice_path=str(self.folder / f"slice-{rank}"),
            update_path=str(self.folder / "update"),
            lora_rank=rank,
            scaling=1.0,
            wire_dtype="float32",
            plan=dataclasses.replace(PLAN, **plan),
        )

    def evaluate(self) -> Evaluate:
        return Evaluate(str(self.folder / f"slice-{RANK}"), RANK, 1.0, "float32")

    def end(self) -> int:
        """Close the trainer's input and return its exit status."""
        assert self.process.stdin
        self.process.stdin.close()
        return self.process.wait(timeout=60)

    def __enter__(self) -> TrainerProcess:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        with self.process:  # closes the pipes and reaps it
            pass


def make(folder: Path) -> TrainerProcess:
    save_vit(folder)
    (folder / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in side_images(20)))
    return TrainerProcess(folder)


def spec_of(loaded: Loaded) -> AdapterSpec:
    return AdapterSpec(
        tuple(ModuleShape(*module) for module in loaded.modules),
        tuple(TensorShape(*tensor) for tensor in loaded.tensors),
    )


@pytest.fixture(scope="module")
def loaded() -> list[Loaded]:
    return []


@pytest.fixture(scope="module")
def trainer(tmp_path_factory: pytest.TempPathFactory, loaded: list[Loaded]) -> Iterator[TrainerProcess]:
    """A trainer that has loaded model and data; the tests of this file share it, as rounds do."""
    with make(tmp_path_factory.mktemp("trainer")) as trainer:
        answer = trainer.ask(trainer.load())
        assert isinstance(answer, Loaded), answer
        loaded.append(answer)
        for rank in (2, RANK):
            content = encode(slice_adapter(initial_adapter(spec_of(answer), 8, seed=3), rank, scaling=1.0))
            (trainer.folder / f"slice-{rank}").write_bytes(content)
        yield trainer
        assert trainer.end() == 0


def update_of(trainer: TrainerProcess, loaded: list[Loaded], rank: int) -> Adapter:
    layout = Layout(spec_of(loaded[0]), rank, WireDtype.FLOAT32)
    return decode((trainer.folder / "update").read_bytes(), layout, whose="the test")


def test_loading_reports_what_the_coordinator_needs(trainer: TrainerProcess, loaded: list[Loaded]) -> None:
    assert [module[0] for module in loaded[0].modules] == [
        "vit.layers.0.attention.q_proj",
        "vit.layers.0.attention.v_proj",
    ]
    assert (loaded[0].num_examples, loaded[0].num_test_examples) == (18, 2)  # a tenth is held out
    assert loaded[0].device == "cpu"
    assert loaded[0].memory_bytes > 1 << 28
    assert len(loaded[0].base_model_digest) == 64


def test_a_round_writes_an_update_of_its_rank_with_changed_values(
    trainer: TrainerProcess, loaded: list[Loaded]
) -> None:
    for rank in (RANK, 2):
        answer = trainer.ask(trainer.train(rank))
        assert isinstance(answer, Trained)
        assert (answer.num_examples, set(answer.metrics)) == (18, {"train_loss", "micro_batch"})
        assert update_of(trainer, loaded, rank).rank == rank
        assert (trainer.folder / "update").read_bytes() != (trainer.folder / f"slice-{rank}").read_bytes()


def test_the_same_task_again_gives_the_same_bytes(trainer: TrainerProcess) -> None:
    trainer.ask(trainer.train())
    first = (trainer.folder / "update").read_bytes()
    trainer.ask(trainer.train(2))
    trainer.ask(trainer.train())
    assert (trainer.folder / "update").read_bytes() == first


def test_under_differential_privacy_no_two_trainings_of_a_task_are_alike(trainer: TrainerProcess) -> None:
    privately = dataclasses.replace(trainer.train(), privacy=Privacy(noise=1.0, clip=1.0, sampling_rate=0.2, steps=3))
    updates = []
    for _ in range(2):
        answer = trainer.ask(privately)
        assert isinstance(answer, Trained), answer
        assert answer.is_private
        updates.append((trainer.folder / "update").read_bytes())
    assert updates[0] != updates[1]


def test_an_update_is_encoded_in_the_requested_dtype(trainer: TrainerProcess, loaded: list[Loaded]) -> None:
    layout = Layout(spec_of(loaded[0]), RANK, WireDtype.BFLOAT16)
    adapter = initial_adapter(spec_of(loaded[0]), RANK, seed=3)
    (trainer.folder / "slice-bf16").write_bytes(encode(adapter, WireDtype.BFLOAT16))
    request = dataclasses.replace(trainer.train(), wire_dtype="bfloat16", slice_path=str(trainer.folder / "slice-bf16"))
    assert isinstance(trainer.ask(request), Trained)
    assert decode((trainer.folder / "update").read_bytes(), layout, whose="the test").rank == RANK


def test_an_evaluation_answers_with_its_measurements(trainer: TrainerProcess) -> None:
    answer = trainer.ask(trainer.evaluate())
    assert isinstance(answer, Evaluated)
    assert (answer.num_examples, set(answer.metrics)) == (2, {"accuracy", "eval_loss"})


def test_progress_is_reported_from_the_first_step_to_the_last(trainer: TrainerProcess) -> None:
    trainer.send(to_line(trainer.train(local_steps=5)))
    seen = []
    for answer in trainer.answers():
        if not isinstance(answer, ProgressMade):
            break
        seen.append((answer.activity, answer.step, answer.total_steps))
    assert seen[0] == ("training", 1, 5)
    assert seen[-1] == ("training", 5, 5)


def test_a_stopped_training_that_keeps_its_steps_can_resume(trainer: TrainerProcess) -> None:
    long = dataclasses.replace(trainer.train(local_steps=100_000), keeps_steps=True)
    trainer.send(to_line(long))
    next(answer for answer in trainer.answers() if isinstance(answer, ProgressMade))
    assert isinstance(trainer.ask(Stop()), Failed)

    (kept,) = trainer.folder.glob("update.*")
    assert 0 < int(kept.suffix[1:]) < 100_000
    again = trainer.ask(dataclasses.replace(trainer.train(), slice_path=str(kept), decays=True))
    assert isinstance(again, Trained)
    assert again.steps == PLAN.local_steps
    kept.unlink()


def test_an_evaluation_can_report_a_score_for_each_record(trainer: TrainerProcess) -> None:
    evaluated = trainer.ask(dataclasses.replace(trainer.evaluate(), by_record=True))
    assert isinstance(evaluated, Evaluated)
    assert len(evaluated.outcomes) == evaluated.num_examples == 2
    assert evaluated.metrics["accuracy"] == sum(evaluated.outcomes) / evaluated.num_examples
    assert evaluated.num_classes in (1, 2)


def test_the_trainer_still_works_after_a_stopped_task(trainer: TrainerProcess) -> None:
    trainer.ask(trainer.train())
    whole = (trainer.folder / "update").read_bytes()
    trainer.send(to_line(trainer.train(local_steps=10_000_000)))
    assert isinstance(next(trainer.answers()), ProgressMade)
    stopped = trainer.ask(Stop())
    assert isinstance(stopped, Failed)
    assert (stopped.reason, stopped.fatal) == ("stopped", False)
    trainer.send(to_line(Stop()))  # a late Stop must not affect the next request
    assert isinstance(trainer.ask(trainer.train()), Trained)
    assert (trainer.folder / "update").read_bytes() == whole


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (b"not json\n", "invalid_request"),
        (b"[1]\n", "invalid_request"),
        (b'{"kind": "Dance"}\n', "invalid_request"),
        (b'{"kind": "Train", "lora_rank": 4}\n', "invalid_request"),
        (b'{"kind": "Load", "config_json": "{}", "order": 7}\n', "invalid_request"),
    ],
)
def test_an_invalid_request_line_is_answered_and_changes_nothing(
    trainer: TrainerProcess, line: bytes, reason: str
) -> None:
    trainer.send(line)
    answer = next(trainer.answers())
    assert isinstance(answer, Failed)
    assert (answer.reason, answer.fatal) == (reason, False)
    assert isinstance(trainer.ask(trainer.evaluate()), Evaluated)


def test_a_failed_task_reports_its_reason_and_the_next_one_succeeds(trainer: TrainerProcess) -> None:
    cases = {
        "invalid_request": dataclasses.replace(trainer.train(), slice_path=str(trainer.folder / "nothing")),
        "adapter_mismatch": dataclasses.replace(trainer.train(), lora_rank=3),
        "diverged": trainer.train(learning_rate=1e30, max_grad_norm=1e30),
    }
    for reason, request in cases.items():
        answer = trainer.ask(request)
        assert isinstance(answer, Failed)
        assert (answer.reason, answer.fatal) == (reason, False)
    assert isinstance(trainer.ask(trainer.train()), Trained)


def test_a_truncated_slice_is_refused(trainer: TrainerProcess) -> None:
    content = (trainer.folder / f"slice-{RANK}").read_bytes()
    (trainer.folder / "slice-cut").write_bytes(content[:-1])
    answer = trainer.ask(dataclasses.replace(trainer.train(), slice_path=str(trainer.folder / "slice-cut")))
    assert isinstance(answer, Failed)
    assert answer.reason == "wrong_size"


def test_a_failed_load_reports_its_reason_and_another_request_can_follow(tmp_path: Path) -> None:
    with make(tmp_path) as trainer:
        load = trainer.load()
        answer = trainer.ask(trainer.train())
        assert isinstance(answer, Failed)
        assert (answer.reason, answer.message) == ("invalid_request", "trainer: Train before Load")

        answer = trainer.ask(Load("{}", VIT_ORDER))
        assert isinstance(answer, Failed)
        assert answer.reason == "config_invalid"

        answer = trainer.ask(dataclasses.replace(load, order=dataclasses.replace(VIT_ORDER, target_modules=("query",))))
        assert isinstance(answer, Failed)
        assert (answer.reason, "q_proj" in answer.message) == ("model_error", True)

        with (tmp_path / "train.jsonl").open("a") as file:
            file.write(json.dumps({"image": [[0] * 8] * 8, "label": "up"}) + "\n")
        answer = trainer.ask(load)
        assert isinstance(answer, Failed)
        assert answer.reason == "data_error"
        assert "train.jsonl, line 21: column 'label' holds 'up'" in answer.message

        (tmp_path / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in side_images(8)))
        loaded = trainer.ask(load)
        assert isinstance(loaded, Loaded)

        # If the agent disappears in the middle of a long task, the trainer exits instead of continuing.
        content = encode(initial_adapter(spec_of(loaded), RANK, seed=0))
        (tmp_path / f"slice-{RANK}").write_bytes(content)
        trainer.send(to_line(trainer.train(local_steps=10_000_000)))
        assert isinstance(next(trainer.answers()), ProgressMade)
        assert trainer.end() == 0
        assert not (tmp_path / "update").exists()


def test_a_killed_trainer_ends_its_pipe_and_ctrl_c_does_not_kill_it(tmp_path: Path) -> None:
    with make(tmp_path) as trainer:
        trainer.send(b"hello\n")
        assert isinstance(next(trainer.answers()), Failed)  # the trainer is up and has installed its signal handlers
        trainer.process.send_signal(signal.SIGINT)
        trainer.send(b"hello again\n")
        assert isinstance(next(trainer.answers()), Failed)
        trainer.process.kill()
        assert list(trainer.answers()) == []
        assert trainer.process.wait(timeout=60) == -signal.SIGKILL


_EVERYTHING_A_TRAINER_LOADS = """
import sys
from raflora.worker.data import loading as data
from raflora.worker.trainer.tasks import classification as tasks
from raflora.worker.trainer.model import adapter as model
from raflora.worker.trainer import process, training
assert "torch" in sys.modules
raise SystemExit(sorted(name for name in sys.modules if name == "grpc" or name.startswith("raflora.v1")) or 0)
"""


@pytest.mark.nightly
def test_the_trainer_never_loads_grpc() -> None:
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run(
        [sys.executable, "-c", _EVERYTHING_A_TRAINER_LOADS],
        env=environment,
        check=False,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_class_numbers_are_accepted_only_from_a_site_that_already_took_part_with_them(tmp_path: Path) -> None:
    with make(tmp_path) as trainer:
        rows = [json.loads(line) for line in (tmp_path / "train.jsonl").read_text().splitlines()]
        numbered = [row | {"label": VIT_ORDER.labels.index(row["label"])} for row in rows]
        (tmp_path / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in numbered))
        load = trainer.load()
        config = WorkerConfig.model_validate_json(load.config_json).model_copy(update={"state_dir": tmp_path})
        order = dataclasses.replace(VIT_ORDER, labels=("3", "7"), modules_to_save=("classifier",))
        load = Load(config.model_dump_json(), order)
        refused = trainer.ask(load)
        assert isinstance(refused, Failed)
        assert "none of the federation's 2 labels (3, 7)" in refused.message
        egress.record(tmp_path, egress.EgressEntry("update", round=1), time="2026-11-23T10:00:00+00:00")
        assert isinstance(trainer.ask(load), Loaded)
