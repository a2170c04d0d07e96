"""Handling of real out-of-memory errors, caused by an impossibly large allocation or a process memory limit."""

import dataclasses
import json
import subprocess
import sys
import threading
import weakref
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from structlog.testing import capture_logs
from tiny_models import LLAMA_ORDER, PLAN, VIT_ORDER, random_adapter, save_bpe, save_vit, side_images, tiny_llama
from transformers import LlamaConfig, LlamaForCausalLM

from raflora.common.lora import codec
from raflora.common.lora.adapter import Adapter
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.loading import load_data
from raflora.worker.data.site.used_records import UsedRecords
from raflora.worker.data.site_records import SiteRecords
from raflora.worker.trainer.handlers.session import Session
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.out_of_memory import MicroBatch, OutOfMemory, largest_divisor, load_within_memory
from raflora.worker.trainer.process import _Trainer
from raflora.worker.trainer_protocol import (
    GENERATION,
    Evaluate,
    Evaluated,
    EvaluationPlan,
    Load,
    ScoreAnswers,
    Train,
    Trained,
    to_line,
)

pytestmark = pytest.mark.torch

TOO_LARGE = 1 << 60


def allocate(size: int, *, fits: int) -> int:
    """Simulate a training step that runs out of memory above `fits` examples."""
    return len(torch.empty(TOO_LARGE if size > fits else 1, dtype=torch.uint8))


def fit(limit: MicroBatch, *, fits: int, batch_size: int = 12) -> tuple[list[int], int]:
    tried: list[int] = []

    def work(size: int) -> int:
        tried.append(size)
        return allocate(size, fits=fits)

    _, found = limit.fit(work, batch_size=batch_size, doing="training at LoRA rank 8", device="cpu")
    return tried, found


@pytest.mark.parametrize(
    ("batch_size", "fits", "tried"),
    [(12, 12, [12]), (12, 11, [12, 6]), (12, 3, [12, 6, 3]), (12, 1, [12, 6, 3, 1]), (7, 6, [7, 1]), (1, 1, [1])],
)
def test_the_micro_batch_is_halved_until_it_fits(batch_size: int, fits: int, tried: list[int]) -> None:
    assert fit(MicroBatch(), fits=fits, batch_size=batch_size) == (tried, tried[-1])


def test_the_next_round_starts_at_the_micro_batch_that_fit() -> None:
    limit = MicroBatch(at_most=6)
    assert fit(limit, fits=3) == ([6, 3], 3)
    assert fit(limit, fits=12) == ([3], 3)
    assert fit(limit, fits=12, batch_size=8) == ([2], 2)  # the largest divisor of 8 up to 3


@pytest.mark.parametrize(("at_most", "halvings", "size"), [(None, 1, 6), (4, 1, 2), (None, 9, 1)])
def test_each_killed_trainer_halves_the_first_size_once(at_most: int | None, halvings: int, size: int) -> None:
    limit = MicroBatch(at_most, halvings=halvings)
    assert [fit(limit, fits=12)[0] for _ in range(2)] == [[size], [size]]


def test_a_retry_is_logged_with_both_sizes() -> None:
    with capture_logs() as logs:
        fit(MicroBatch(), fits=6)
    (told,) = logs
    assert (told["log_level"], told["before"], told["micro_batch"], told["batch_size"]) == ("warning", 12, 6, 12)
    assert "allocate" in told["error"]


def test_one_example_that_does_not_fit_is_an_error_that_says_what_to_do() -> None:
    with pytest.raises(
        OutOfMemory, match=r"rank 8: even one example at a time does not fit .* of cpu; set a smaller rank"
    ):
        fit(MicroBatch(), fits=0)


def test_another_error_is_not_tried_again() -> None:
    tried = []

    def work(size: int) -> None:
        tried.append(size)
        raise RuntimeError("mat1 and mat2 must have the same dtype")

    with pytest.raises(RuntimeError, match="same dtype"):
        MicroBatch().fit(work, batch_size=4, doing="training at LoRA rank 8", device="cpu")
    assert tried == [4]


def test_activations_are_freed_before_the_retry() -> None:
    seen: list[Any] = []

    def work(size: int) -> int:
        assert all(activations() is None for activations in seen)
        activations = torch.ones(4)
        seen.append(weakref.ref(activations))
        return allocate(size, fits=1)

    MicroBatch().fit(work, batch_size=4, doing="training at LoRA rank 8", device="cpu")
    assert len(seen) == 3


def test_a_model_that_does_not_fit_names_the_rank_and_the_remedies(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(OutOfMemory, match=r'rank 64 does not fit into the memory of cpu; .*"4bit".*smaller rank'):
        load_within_memory(lambda: allocate(1, fits=0), lora_rank=64, device="cpu")
    assert "allocate" in capsys.readouterr().err
    with pytest.raises(ValueError, match="else"):
        load_within_memory(lambda: int("something else"), lora_rank=64, device="cpu")


def test_a_gpu_too_full_to_initialize_cuda_is_reported_as_out_of_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    def fails(_: object = None) -> int:
        raise RuntimeError("CUDA error: out of memory")

    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "mem_get_info", fails)  # this call also initializes CUDA
    with pytest.raises(OutOfMemory, match="does not fit into the memory of cuda:0; set"):
        load_within_memory(fails, lora_rank=64, device="cuda:0")


@pytest.mark.parametrize(("number", "at_most", "divisor"), [(12, 5, 4), (12, 100, 12), (7, 6, 1)])
def test_the_largest_divisor(number: int, at_most: int, divisor: int) -> None:
    assert largest_divisor(number, at_most=at_most) == divisor


# --- the trainer


class TooManyAtOnce:
    """A collator that runs out of memory above `fits` examples, as a much larger model would."""

    def __init__(self, collator: Any, fits: int) -> None:
        self.collator = collator
        self.fits = fits

    def __call__(self, examples: list[Any]) -> Any:
        allocate(len(examples), fits=self.fits)
        return self.collator(examples)


def trainer_with(folder: Path, *, fits: int) -> tuple[_Trainer, Session, TooManyAtOnce]:
    """Return a trainer with enough memory for `fits` examples at a time."""
    data_config = DataConfig(train=str(folder / "train.jsonl"), test=str(folder / "train.jsonl"))
    config = WorkerConfig(model=ModelConfig(path=str(folder), device="cpu", offline=True), data=data_config)
    model = load_model(config.model, VIT_ORDER)
    preparation: Any = model.task.prepare(model.folder, model.base, model.labels, config.data)
    data = load_data(config.data, preparation, seed=1, offline=True)
    memory = preparation.collator = TooManyAtOnce(preparation.collator, fits)
    trainer = _Trainer(lambda _: None, threading.Event())
    # Avoid a Load request, which would configure logging and warnings for the whole process.
    records = SiteRecords(data.split, UsedRecords(data.split.rule))
    session = Session(
        config, model, preparation, data, records, 1, MicroBatch(), MicroBatch(), identifiers=None, link=trainer._link
    )
    trainer._session = session
    write_slice(folder, random_adapter(session.model.spec, 4))
    return trainer, session, memory


def trained_with(folder: Path, *, fits: int) -> tuple[list[Trained], list[Adapter]]:
    """Train two rounds, and return the results and adapters of both."""
    trainer, session, _ = trainer_with(folder, fits=fits)
    answers = []
    factors = []
    for _ in range(2):
        answer = trainer.answer(to_line(train_order(folder)))
        assert isinstance(answer, Trained), answer
        answers.append(answer)
        layout = codec.Layout(session.model.spec, 4, codec.WireDtype.FLOAT32)
        factors.append(codec.decode((folder / "update").read_bytes(), layout, whose="the update"))
    return answers, factors


def write_slice(folder: Path, adapter: Adapter) -> None:
    (folder / "slice").write_bytes(codec.encode(adapter, codec.WireDtype.FLOAT32))


def train_order(folder: Path, **plan: Any) -> Train:
    todo = dataclasses.replace(PLAN, **plan)
    return Train(str(folder / "slice"), str(folder / "update"), 4, 1.0, "float32", todo)


@pytest.fixture(scope="module")
def vit(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = save_vit(tmp_path_factory.mktemp("vit"))
    (folder / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in side_images(16)))
    return folder


def test_the_trainer_restarts_from_the_slice_and_trains_the_same_batch(vit: Path) -> None:
    with capture_logs() as logs:
        (first, second), (one, other) = trained_with(vit, fits=2)
    (whole, _), (expected, _) = trained_with(vit, fits=4)
    (told,) = [line for line in logs if "out of memory" in line["event"]]  # in the first round, not in the second
    assert (told["before"], told["micro_batch"]) == (4, 2)
    assert first.metrics["micro_batch"] == second.metrics["micro_batch"] == 2
    assert whole.metrics["micro_batch"] == 4
    assert first.metrics["train_loss"] == pytest.approx(whole.metrics["train_loss"], rel=1e-4)
    for name, factors in expected.modules.items():
        np.testing.assert_array_equal(one.modules[name].lora_B, other.modules[name].lora_B)
        np.testing.assert_allclose(one.modules[name].lora_B, factors.lora_B, atol=1e-3)


def test_training_and_evaluation_keep_separate_micro_batch_limits(vit: Path) -> None:
    trainer, session, memory = trainer_with(vit, fits=2)
    test = to_line(Evaluate(str(vit / "slice"), 4, 1.0, "float32"))
    assert isinstance(trainer.answer(test), Evaluated)
    assert (session.evaluating.at_most, session.training.at_most) == (2, None)
    memory.fits = 4
    answer = trainer.answer(to_line(train_order(vit)))
    assert isinstance(answer, Trained)
    assert answer.metrics["micro_batch"] == 4
    assert session.evaluating.at_most == 2
    memory.fits = 1
    assert isinstance(trainer.answer(to_line(train_order(vit))), Trained)
    assert (session.evaluating.at_most, session.training.at_most) == (2, 1)


@pytest.mark.search
@pytest.mark.parametrize("fits", [16, 4])
def test_answers_are_generated_in_batches_of_their_own_size(tmp_path: Path, fits: int) -> None:
    rows = tmp_path / "rows.jsonl"
    rows.write_text("".join(json.dumps({"prompt": f"Ada has {n}", "response": "apples"}) + "\n" for n in range(16)))
    config = WorkerConfig(
        model=ModelConfig(path=str(tiny_llama(tmp_path)), device="cpu", offline=True),
        data=DataConfig(train=str(rows), test=str(rows)),
        batch_size=1,
    )
    model = load_model(config.model, LLAMA_ORDER)
    preparation = model.task.prepare(model.folder, model.base, (), config.data)
    data = load_data(config.data, preparation, seed=1, offline=True)
    trainer = _Trainer(lambda _: None, threading.Event())
    records = SiteRecords(data.split, UsedRecords(data.split.rule))
    trainer._session = Session(
        config, model, preparation, data, records, 1, MicroBatch(1), MicroBatch(), None, trainer._link
    )
    write_slice(tmp_path, random_adapter(model.spec, 4))
    sizes: dict[bool, set[int]] = {True: set(), False: set()}  # by whether the pass generates

    def note(_: Any, __: Any, inputs: dict[str, Any]) -> None:
        allocate(len(inputs["input_ids"]), fits=fits)
        if inputs["input_ids"].shape[1] > 1:  # finished answers leave the later steps
            sizes[bool(inputs.get("use_cache"))].add(len(inputs["input_ids"]))

    model.base.base_model.register_forward_pre_hook(note, with_kwargs=True)
    given = Evaluate(str(tmp_path / "slice"), 4, 1.0, "float32", plan=EvaluationPlan(GENERATION, 4))
    for request in (ScoreAnswers(given), given):
        assert isinstance(trainer.answer(to_line(request)), Evaluated)
        assert sizes[True] == {fits}
    assert sizes[False] == {1}


LIMITED = """
import json, resource, sys, threading
from pathlib import Path
from raflora.worker.trainer.process import _Trainer

trainer = _Trainer(lambda _: None, threading.Event())
requests = Path(sys.argv[1]).read_bytes().splitlines()
for line, mib in zip(requests, map(int, sys.argv[2:]), strict=True):
    if mib:
        held = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (held + (mib << 20), resource.RLIM_INFINITY))
    answer = trainer.answer(line)
    print(json.dumps([type(answer).__name__, getattr(answer, "message", "") or dict(getattr(answer, "metrics", {}))]))
"""


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="uses Linux memory limits")
def test_a_process_that_runs_out_of_memory_continues_with_a_smaller_micro_batch(tmp_path: Path) -> None:
    # A batch's feed-forward activations are 16 x 128 x 10,000 values, 82 MB, and a step holds several such tensors.
    save_bpe(tmp_path)
    settings: Any = {"hidden_size": 8, "intermediate_size": 10_000, "num_hidden_layers": 1, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig(vocab_size=10_000, **settings)).save_pretrained(tmp_path)
    (tmp_path / "train.jsonl").write_text((json.dumps({"text": "Ada has apples. " * 60}) + "\n") * 20)
    config = WorkerConfig(
        model=ModelConfig(path=str(tmp_path), device="cpu", offline=True),
        data=DataConfig(train=str(tmp_path / "train.jsonl"), holdout=0.2, max_length=128),
        threads=1,
    )
    write_slice(tmp_path, random_adapter(load_model(config.model, LLAMA_ORDER).spec, 4))
    todo = to_line(train_order(tmp_path, local_steps=1, batch_size=16))
    (tmp_path / "requests").write_bytes(to_line(Load(config.model_dump_json(), LLAMA_ORDER)) + todo)
    found = subprocess.run(
        [sys.executable, "-c", LIMITED, str(tmp_path / "requests"), "0", "160"],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    answers = [json.loads(line) for line in found.stdout.splitlines() if line.startswith('["')]
    assert [kind for kind, _ in answers] == ["Loaded", "Trained"], found.stderr[-2000:]
    assert 1 <= answers[1][1]["micro_batch"] <= 8
    assert "again with fewer examples at once" in found.stderr
