"""Compares a group of two real trainers with a single process, given the same adapters, plans and examples."""

import asyncio
import dataclasses
import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import numpy as np
import pytest
from tiny_models import (
    LLAMA_ORDER,
    PLAN,
    VIT_ORDER,
    random_adapter,
    save_vit,
    side_images,
    tiny_llama,
    word_problems,
)

from raflora.common.lora.adapter import Adapter, AdapterSpec, ModuleShape, effective
from raflora.common.lora.codec import Layout, decode, encode
from raflora.common.lora.remainder import Remainder, RemainderLayout, decode_remainder, quantize_adapter
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.cursor import Cursor
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.loading import load_data
from raflora.worker.trainer.measuring.evaluation import EvaluationOptions, TestData, evaluate_by
from raflora.worker.trainer.model.adapter import load_model, read_adapter, write_adapter
from raflora.worker.trainer.training import train
from raflora.worker.trainer_protocol import (
    GENERATION,
    Evaluate,
    EvaluationPlan,
    Load,
    ModelOrder,
    ProgressMade,
    RemainderFile,
    Train,
    Trained,
)

RANK = 4
OTHER_RANK = 2
GLOBAL_RANK = 6  # the directions above a site's rank are its frozen remainder
PLANS = (  # with 21 examples, the last batch of 8 has 5, and its last part is one example on one process
    dataclasses.replace(PLAN, local_steps=3, batch_size=4),
    dataclasses.replace(PLAN, local_steps=0, local_epochs=2.0, batch_size=8, weight_decay=0.1, warmup_steps=2),
)
KINDS: Mapping[str, tuple[Callable[[Path], Path], Callable[[int, int], Sequence[Mapping[str, object]]]]] = {
    VIT_ORDER.task: (save_vit, side_images),
    LLAMA_ORDER.task: (tiny_llama, word_problems),
}


def site(folder: Path, order: ModelOrder = VIT_ORDER, name: str = "ada", **more: object) -> WorkerConfig:
    """Create a site with a model, 21 training examples and 7 test examples."""
    save, rows = KINDS[order.task]
    folder.mkdir(exist_ok=True)
    save(folder)
    for file, count, seed in (("train.jsonl", 21, 1), ("test.jsonl", 7, 2)):
        (folder / file).write_text("".join(json.dumps(row) + "\n" for row in rows(count, seed)))
    settings = {
        "name": name,
        "rank": RANK,
        "threads": 1,
        "state_dir": folder / "state",
        "model": ModelConfig(path=str(folder), device="cpu", offline=True),
        "data": DataConfig(
            train=str(folder / "train.jsonl"),
            test=str(folder / "test.jsonl"),
            prompt_column="question",
            response_column="answer",
            max_length=128,
            replace_identifiers=False,  # each site would invent other names, and the tests compare sites
        ),
    }
    return WorkerConfig.model_validate(settings | more)


@dataclasses.dataclass(frozen=True)
class Alone:
    """The single-process reference: training results by rank and plan, and evaluation metrics."""

    taught: Mapping[tuple[int, TrainingPlan], tuple[Adapter, float]]
    measured: Mapping[str, float]

    @classmethod
    def found(cls, config: WorkerConfig, order: ModelOrder, cases: Sequence[tuple[int, TrainingPlan]]) -> Alone:
        model = load_model(config.model, order)
        preparation = model.task.prepare(model.folder, model.base, model.labels, config.data)
        data = load_data(config.data, preparation, seed=order.seed, offline=True)
        taught = {}
        for rank, plan in cases:
            write_adapter(
                model, random_adapter(model.spec, rank), scaling=1.0, remainder=remainder_of(model.spec, rank)
            )
            outcome = train(model, data.train, plan, collator=preparation.collator, report=lambda *_: None)
            taught[rank, plan] = read_adapter(model), outcome.metrics["train_loss"]
        write_adapter(model, random_adapter(model.spec, RANK), scaling=1.0, remainder=remainder_of(model.spec, RANK))
        tests = TestData(data, preparation, config.data, order.seed)
        return cls(taught, evaluate_by(how_measured(order), model, tests, EvaluationOptions(None, lambda *_: None))[1])


def remainder_content(spec: AdapterSpec, rank: int) -> bytes:
    """Return the encoded remainder that a site of this rank receives with its slice."""
    whole = effective(random_adapter(spec, GLOBAL_RANK, seed=9), scaling=0.1)
    return b"".join(quantize_adapter(whole).remainder(rank))


def remainder_of(spec: AdapterSpec, rank: int) -> Remainder:
    return decode_remainder(remainder_content(spec, rank), RemainderLayout(spec, rank, GLOBAL_RANK), "the test")


def how_measured(order: ModelOrder) -> EvaluationPlan:
    """Evaluate a language model by generation, which takes a different number of passes in each process."""
    if order is LLAMA_ORDER:
        return EvaluationPlan(method=GENERATION, max_new_tokens=5)
    return EvaluationPlan()


def assert_close(found: Adapter, expected: Adapter) -> None:
    for name, factors in expected.modules.items():
        np.testing.assert_allclose(found.modules[name].lora_A, factors.lora_A, atol=1e-5)
        np.testing.assert_allclose(found.modules[name].lora_B, factors.lora_B, atol=1e-5)


@dataclasses.dataclass(frozen=True)
class Bench:
    """A group that has loaded a model, and its single-process reference."""

    trainer: TrainerProcess
    folder: Path
    spec: AdapterSpec
    order: ModelOrder
    alone: Alone

    async def teach(
        self,
        plan: TrainingPlan,
        rank: int = RANK,
        report: Callable[[ProgressMade], None] = lambda _: None,
        **more: object,
    ) -> Trained:
        start = self.folder / "slice"
        await asyncio.to_thread(start.write_bytes, encode(random_adapter(self.spec, rank)))
        update = str(self.folder / "update")
        rest = await self.rest_above(rank)
        return await self.trainer.train(Train(str(start), update, rank, 1.0, "float32", plan, rest, **more), report)

    async def rest_above(self, rank: int) -> RemainderFile:
        path = self.folder / f"remainder-{rank}"
        await asyncio.to_thread(path.write_bytes, remainder_content(self.spec, rank))
        return RemainderFile(str(path), GLOBAL_RANK)

    async def check_taught(self, plan: TrainingPlan, rank: int = RANK) -> None:
        seen: list[ProgressMade] = []
        trained = await self.teach(plan, rank, seen.append)
        expected, train_loss = self.alone.taught[rank, plan]
        content = await asyncio.to_thread((self.folder / "update").read_bytes)
        assert_close(decode(content, Layout(self.spec, rank), "the test"), expected)
        assert trained.metrics["train_loss"] == pytest.approx(train_loss, abs=1e-5)
        assert trained.num_examples == 21
        assert (seen[-1].step, seen[-1].total_steps) == ((3, 3) if plan.local_steps else (6, 6))

    async def check_resumed(self) -> None:
        """Train a round again from the checkpoint before its last step. The site must save one after every step."""
        task = {"cursor": Cursor(), "checkpoint_dir": str(self.folder / f"checkpoint-{self.order.task}")}
        read_update = (self.folder / "update").read_bytes
        await self.teach(PLANS[1], **task)
        expected = await asyncio.to_thread(read_update)
        seen: list[ProgressMade] = []
        await self.teach(PLANS[1], report=seen.append, **task)
        assert seen[0].step >= 5
        assert await asyncio.to_thread(read_update) == expected

    async def check_measured(self) -> None:
        rest = await self.rest_above(RANK)
        evaluate = Evaluate(str(self.folder / "slice"), RANK, 1.0, "float32", how_measured(self.order), rest)
        found = await self.trainer.evaluate(evaluate, lambda _: None)
        assert found.num_examples == 7
        assert found.metrics == pytest.approx(dict(self.alone.measured), abs=1e-5)

    async def check_refusals_and_a_stop(self) -> None:
        with pytest.raises(
            TaskFailed, match=r"a batch of 5 cannot .* by the 2 processes .* training.batch_size 4 or 6"
        ):
            await self.teach(dataclasses.replace(PLAN, batch_size=5))
        with pytest.raises(TaskFailed, match="training loss is") as failed:
            await self.teach(dataclasses.replace(PLAN, learning_rate=1e38, max_grad_norm=0.0))
        assert failed.value.word == "diverged"
        begun = asyncio.Event()
        endless = dataclasses.replace(PLAN, local_steps=10_000_000)
        working = asyncio.create_task(self.teach(endless, report=lambda _: begun.set()))
        await begun.wait()
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)
        assert working.cancelled()
        await self.check_taught(PLANS[0])


async def bench_of(
    trainer: TrainerProcess, folder: Path, config: WorkerConfig, order: ModelOrder, alone: Alone | None = None
) -> Bench:
    """Load the model in the group. Without `alone`, compute the single-process reference here."""
    found = await trainer.load(Load(config.model_dump_json(), order))
    spec = AdapterSpec(tuple(ModuleShape(*module) for module in found.modules), ())
    expected = alone or Alone.found(config, order, [(RANK, PLANS[0]), (RANK, PLANS[1]), (OTHER_RANK, PLANS[1])])
    return Bench(trainer, folder, spec, order, expected)
