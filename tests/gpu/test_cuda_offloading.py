"""Offloading frees GPU memory, and changes neither the update nor the answers."""

import asyncio
import json
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("bitsandbytes")

from tiny_models import (  # noqa: E402
    BERT_ORDER,
    LLAMA_ORDER,
    PLAN,
    random_adapter,
    remainder_above,
    save_bert,
    tiny_llama,
    word_problems,
)

from raflora.common.lora.adapter import Adapter, AdapterSpec, ModuleShape, slice_adapter  # noqa: E402
from raflora.common.lora.codec import Layout, decode, encode  # noqa: E402
from raflora.common.recipe.versions import LATEST_CHAT  # noqa: E402
from raflora.worker.agent.supervision.process import TrainerDied  # noqa: E402
from raflora.worker.agent.supervision.supervisor import TrainerProcess  # noqa: E402
from raflora.worker.config import DataConfig, LaunchConfig, ModelConfig, WorkerConfig  # noqa: E402
from raflora.worker.trainer.dp.training import train_with_dp_sgd  # noqa: E402
from raflora.worker.trainer.measuring.losses import evaluate  # noqa: E402
from raflora.worker.trainer.model.adapter import load_model, read_adapter, write_adapter  # noqa: E402
from raflora.worker.trainer.tasks.task import ModelError  # noqa: E402
from raflora.worker.trainer.training import train  # noqa: E402
from raflora.worker.trainer.training_options import TrainingOptions  # noqa: E402
from raflora.worker.trainer_protocol import (  # noqa: E402
    GENERATION,
    Evaluate,
    EvaluationPlan,
    Load,
    Privacy,
    Train,
)

pytestmark = [pytest.mark.gpu, pytest.mark.torch, pytest.mark.filterwarnings("default"), pytest.mark.timeout(900)]
if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

ORDER = replace(LLAMA_ORDER, target_modules=("all-linear",))
MUON = replace(PLAN, learning_rate=1e-3, local_steps=4, uses_adapter_muon=True, recipe_name=LATEST_CHAT)
TEXTS = [{"input_ids": [*range(n, n + 20)], "labels": [*range(n, n + 20)]} for n in range(10, 18)]


def flat(adapter: Adapter) -> Any:
    factors = [each for both in adapter.modules.values() for each in (both.lora_A, both.lora_B)]
    return np.concatenate([each.ravel() for each in (*factors, *adapter.tensors.values())])


def changes(folder: Path, plan: Any = MUON, order: Any = ORDER, trains: Any = train, **settings: Any) -> Any:
    """Train at two ranks, each followed by an evaluation. Return the changes of all values, and the last loss."""
    is_private = trains is not train
    model = load_model(ModelConfig(path=str(folder), device="cuda", **settings), order, is_private=is_private)
    examples = TEXTS if order is ORDER else [{"input_ids": [2, 3 + n, 4], "labels": n % 2} for n in range(6)]
    how = {"collator": model.task.prepare(folder, model.base, model.labels, DataConfig()).collator, "report": print}
    whole = random_adapter(model.spec, 8)
    found = []
    for rank in (4, 8):
        rest = remainder_above(whole, rank) if rank < 8 else {}
        own = slice_adapter(whole, rank, scaling=1.0)
        write_adapter(model, own, scaling=1.0, remainder=rest, has_extra_core=not is_private)
        before = flat(read_adapter(model))
        evaluate(model, examples, memory_batch=4, **how)
        trains(model, examples, plan, options=TrainingOptions(2), **how)
        found.append(flat(read_adapter(model)) - before)
    return np.concatenate(found), evaluate(model, examples, memory_batch=4, **how).metrics["eval_loss"]


def assert_alike(found: Any, expected: Any, tolerance: float) -> None:
    assert np.linalg.norm(found[0] - expected[0]) < tolerance * np.linalg.norm(expected[0])
    assert found[1] == pytest.approx(expected[1], rel=tolerance / 10)


@pytest.mark.parametrize("quantization", ["none", "4bit"])
@pytest.mark.parametrize(("dtype", "tolerance"), [("float32", 0.001), ("bfloat16", 0.05), ("float16", 0.02)])
def test_every_level_gives_the_ordinary_update(tmp_path: Path, quantization: str, dtype: str, tolerance: float) -> None:
    settings = {"quantization": quantization, "dtype": dtype, "gradient_checkpointing": True}
    expected = changes(tiny_llama(tmp_path), **settings)
    for offload in ("embedding", "optimizer", "blocks"):
        assert_alike(changes(tmp_path, offload=offload, **settings), expected, tolerance)


@pytest.mark.parametrize("dtype", ["float32", "float16"])
def test_adamw_trains_a_classifier_with_dropout_and_without_checkpointing(tmp_path: Path, dtype: str) -> None:
    plan = replace(PLAN, muon_step=0.05, lora_dropout=0.1)
    expected = changes(save_bert(tmp_path), plan, BERT_ORDER, dtype=dtype)
    emulation = sys.modules.get("stand_in_gpu")
    unawaited = emulation and emulation.unawaited_copies()
    assert_alike(changes(tmp_path, plan, BERT_ORDER, dtype=dtype, offload="blocks"), expected, 0.02)
    assert unawaited == (emulation and emulation.unawaited_copies())


def test_dp_sgd_trains_with_blocks_in_main_memory(tmp_path: Path) -> None:
    def private(*given: Any, **named: Any) -> None:
        noise = np.random.default_rng(0).bytes
        train_with_dp_sgd(*given, privacy=Privacy(1e-3, 1.0, 1.0, 2), random_bytes=noise, **named)

    settings = {"trains": private, "quantization": "4bit", "dtype": "float32", "gradient_checkpointing": True}
    expected = changes(tiny_llama(tmp_path), **settings)
    assert_alike(changes(tmp_path, offload="blocks", **settings), expected, 0.01)


def test_each_level_leaves_its_parts_in_main_memory(tmp_path: Path) -> None:
    def on_host(offload: str, **more: Any) -> set[str]:
        model = load_model(ModelConfig(path=str(tmp_path), device="cuda", offload=offload), ORDER, **more)
        names = (name for name, each in model.live.named_parameters() if each.device.type == "cpu")
        return {name.replace(".one", "").split(".")[-2] for name in names}

    tiny_llama(tmp_path)
    assert on_host("auto") == set()
    assert on_host("embedding") == {"embed_tokens"}
    assert on_host("optimizer") == {"embed_tokens", "lora_A", "lora_B"}
    assert on_host("blocks") == {"embed_tokens", "lora_A", "lora_B", "base_layer"}
    assert on_host("blocks", is_private=True) == {"embed_tokens", "base_layer"}


@pytest.mark.skipif("stand_in_gpu" not in sys.modules, reason="a real GPU cannot be filled to the last kilobytes")
@pytest.mark.parametrize("offload", ["none", "blocks"])
def test_a_rank_that_does_not_fit_leaves_nothing_behind(tmp_path: Path, offload: str) -> None:
    model = load_model(ModelConfig(path=str(tiny_llama(tmp_path)), device="cuda:0", offload=offload), ORDER)
    tokens = torch.arange(8, device=model.device)[None]
    small = random_adapter(model.spec, 4)
    write_adapter(model, small, scaling=1.0)
    expected = model.live(input_ids=tokens).logits.detach().cpu()
    large = random_adapter(model.spec, 16)
    torch.cuda.empty_cache()
    taken = torch.empty(torch.cuda.mem_get_info(0)[0] - (32 << 10), dtype=torch.uint8, device=model.device)
    with pytest.raises(torch.OutOfMemoryError):
        write_adapter(
            model,
            slice_adapter(large, 12, scaling=1.0),
            scaling=1.0,
            remainder=remainder_above(large, 12),
            has_extra_core=True,
        )
    del taken
    torch.cuda.empty_cache()
    write_adapter(model, small, scaling=1.0)
    torch.testing.assert_close(model.live(input_ids=tokens).logits.detach().cpu(), expected)


def test_eight_bits_are_refused(tmp_path: Path) -> None:
    config = ModelConfig(path=str(tiny_llama(tmp_path)), device="cuda", quantization="8bit", offload="blocks")
    with pytest.raises(ModelError, match="can be moved between devices"):
        load_model(config, ORDER)


async def served(folder: Path, offload: str, *, processes: int = 1, is_killed: bool = False) -> Any:
    """Let a trainer process train two rounds with replay, and answer. Return the change and the loss."""
    own = folder / f"{offload}-{processes}"
    own.mkdir()
    rows = str(folder / "rows.jsonl")
    config = WorkerConfig(
        state_dir=own,
        checkpoint_seconds=0,
        launch=LaunchConfig(processes=processes),
        model=ModelConfig(path=str(folder), device="cuda", offload=offload, gradient_checkpointing=True, offline=True),
        data=DataConfig(
            train=rows,
            test=rows,
            prompt_column="question",
            response_column="answer",
            chat=True,
            replace_identifiers=False,
        ),
    )
    trainer = TrainerProcess(600, launch=config.launch)
    try:
        loaded = await trainer.load(Load(config.model_dump_json(), ORDER, uses_replay=True))
        spec = AdapterSpec(tuple(ModuleShape(*module) for module in loaded.modules), ())
        start = random_adapter(spec, 4)
        await asyncio.to_thread((own / "0").write_bytes, encode(start))
        plan = replace(MUON, local_steps=6, uses_replay=True)
        for number in (0, 1):
            request = Train(str(own / str(number)), str(own / str(number + 1)), 4, 1.0, "float32", plan)
            request = replace(request, checkpoint_dir=str(own / f"checkpoints-{number}"))
            steps: list[int] = []
            if is_killed and number:
                with pytest.raises(TrainerDied):
                    await trainer.train(request, lambda made: trainer.kill() if made.step > 2 else None)
            await trainer.train(request, lambda made, steps=steps: steps.append(made.step))
            assert (steps[0] > 1) == bool(is_killed and number)
        answering = Evaluate(str(own / "2"), 4, 1.0, "float32", EvaluationPlan(GENERATION, 4))
        metrics = (await trainer.evaluate(answering, lambda _: None)).metrics
        update = decode(await asyncio.to_thread((own / "2").read_bytes), Layout(spec, 4), "the test")
        return flat(update) - flat(start), metrics["eval_loss"]
    finally:
        await trainer.stop()


async def test_a_killed_trainer_and_two_gpus_give_the_ordinary_update(tmp_path: Path) -> None:
    tiny_llama(tmp_path, longest=8192)
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in word_problems(12)))
    expected = await served(tmp_path, "none")
    assert (tmp_path / "none-1/replay.safetensors").is_file()
    assert_alike(await served(tmp_path, "blocks", is_killed=True), expected, 0.01)
    if torch.cuda.device_count() > 1:
        assert_alike(*[await served(tmp_path, offload, processes=2) for offload in ("blocks", "none")], 0.01)
