"""What the probe accepts must train, and a model that it changes in place must measure like a newly loaded one."""

import sys
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch")

from published_models import save_published  # noqa: E402
from tiny_models import LLAMA_ORDER, PLAN, tiny_llama  # noqa: E402

from raflora.common.recipe.versions import LATEST_CHAT  # noqa: E402
from raflora.worker.agent.profiling.measurement import Attempt  # noqa: E402
from raflora.worker.agent.profiling.proposal import CannotMeasure, SearchSpace, propose  # noqa: E402
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig  # noqa: E402
from raflora.worker.device.offloading import OFFLOADS  # noqa: E402
from raflora.worker.trainer.dry_run import measure, put_adapter  # noqa: E402
from raflora.worker.trainer.model import adapter  # noqa: E402
from raflora.worker.trainer.model.adapter import load_model  # noqa: E402
from raflora.worker.trainer.model.base_model import load_base  # noqa: E402
from raflora.worker.trainer.out_of_memory import free_memory  # noqa: E402
from raflora.worker.trainer.probed_model import ProbedModel  # noqa: E402
from raflora.worker.trainer.process import _Trainer  # noqa: E402
from raflora.worker.trainer.replay_term import Conversations  # noqa: E402
from raflora.worker.trainer.training import train  # noqa: E402
from raflora.worker.trainer.training_options import TrainingOptions  # noqa: E402
from raflora.worker.trainer_protocol import DryRun, DryRunDone, Failed, to_line  # noqa: E402

pytestmark = [pytest.mark.gpu, pytest.mark.torch, pytest.mark.filterwarnings("default"), pytest.mark.timeout(900)]
if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

MIB = 1 << 20
RANK = 8
BATCH = 2
ORDER = replace(LLAMA_ORDER, target_modules=("all-linear",), lora_rank=RANK, extra_core_rank=RANK)
MUON = replace(PLAN, local_steps=1, batch_size=BATCH, uses_adapter_muon=True, recipe_name=LATEST_CHAT)


@pytest.fixture
def without_products() -> Iterator[None]:
    """The emulated GPU then allocates a product's result, but does not compute it."""
    skip = getattr(sys.modules.get("stand_in_gpu"), "skip_products", lambda _: None)
    skip(True)
    yield
    skip(False)


def config_for(folder: Path, max_length: int, attempt: Attempt) -> WorkerConfig:
    chosen = attempt.model_dump(include={"quantization", "gradient_checkpointing", "offload"})
    model = ModelConfig(path=str(folder), device="cuda:0", dtype="bfloat16", offline=True, **chosen)
    return WorkerConfig(model=model, data=DataConfig(train="none", max_length=max_length), state_dir=folder)


def request_for(config: WorkerConfig, attempt: Attempt) -> DryRun:
    real = {"uses_adapter_muon": True, "batch_size": BATCH, "uses_replay": True, "may_end_early": True}
    return DryRun(config.model_dump_json(), ORDER, attempt.lora_rank, attempt.micro_batch, steps=3, **real)


def conversations_of(length: int) -> Conversations:
    written = min(160, length - 1)
    is_answer = torch.arange(written).expand(2, -1) >= written // 8
    top_tokens = torch.arange(32).expand(2, written, -1)
    return Conversations(torch.full((2, length), 5), top_tokens, torch.full(top_tokens.shape, 0.03), is_answer)


# At these lengths, whole logits of a text that is a little shorter would take three times 256 MiB.
@pytest.mark.usefixtures("without_products")
@pytest.mark.parametrize(
    ("family", "vocabulary", "max_length", "room_mib"),
    [("llama", 128_256, 544, 200), ("gemma2", 262_144, 272, 240)],
)
async def test_records_of_every_length_train_with_replay_at_the_probes_choice(
    tmp_path: Path, family: str, vocabulary: int, max_length: int, room_mib: int
) -> None:
    sizes = {"hidden_size": 128, "intermediate_size": 4096, "max_position_embeddings": max_length}
    folder = save_published(tmp_path, family, vocab_size=vocabulary, **sizes)
    trainers = [_Trainer(lambda _: None, threading.Event())]

    async def dry_run(attempt: Attempt) -> DryRunDone:
        answer: Any = trainers[0].answer(to_line(request_for(config_for(folder, max_length, attempt), attempt)))
        if isinstance(answer, Failed):
            raise CannotMeasure(answer.reason, answer.message)
        return answer

    free_memory()
    share = (torch.cuda.memory_reserved(0) + room_mib * MIB) / torch.cuda.get_device_properties(0).total_memory
    chosen = (await propose(SearchSpace((RANK,), BATCH, None, ("none",), (False, True), share), dry_run)).proposal
    assert chosen is not None
    trainers.clear()
    free_memory()
    config = config_for(folder, max_length, chosen)
    model = load_model(config.model, ORDER)
    collator = model.task.prepare(folder, model.base, (), config.data).collator
    for length in (2, 17, 33, 130, 256, max_length - 24):
        put_adapter(model, RANK, has_extra_core=True)
        free_memory()
        torch.cuda.reset_peak_memory_stats(0)
        text = {"input_ids": [5] * length, "labels": [5] * length}
        options = TrainingOptions(chosen.micro_batch, replay=conversations_of(length))
        train(model, [text] * BATCH, MUON, collator=collator, report=lambda *_: None, options=options)
        assert torch.cuda.max_memory_reserved(0) <= 1.02 * chosen.line.peak_bytes(RANK), (length, chosen)


@pytest.mark.parametrize("quantization", ["none", "4bit"])
def test_one_loaded_model_serves_every_level_and_measures_like_a_new_one(tmp_path: Path, quantization: Any) -> None:
    folder = tiny_llama(tmp_path, width=128)
    one = Attempt(lora_rank=RANK, micro_batch=1, quantization=quantization)
    levels = (*OFFLOADS, "embedding")
    attempts = [one, *(one.model_copy(update={"gradient_checkpointing": True, "offload": each}) for each in levels)]

    def measured(probed: ProbedModel, attempt: Attempt) -> tuple[int, int]:
        config = config_for(folder, 32, attempt)
        setup = probed.setup_for(config, ORDER)
        measure(setup, request_for(config, attempt), lambda *_: None)
        return id(setup.model), torch.cuda.max_memory_allocated(0)

    anew = [measured(ProbedModel(), attempt)[1] for attempt in attempts]
    probed = ProbedModel()
    models, peaks = zip(*(measured(probed, attempt) for attempt in attempts), strict=True)
    assert len(set(models)) == 1
    assert peaks == pytest.approx(anew, rel=0.01)
    assert anew[0] > anew[1] > anew[3] > anew[4]


@pytest.mark.skipif("stand_in_gpu" not in sys.modules, reason="a real GPU's allocator cannot be left so little")
@pytest.mark.usefixtures("without_products")
def test_a_model_that_does_not_fit_is_loaded_only_once_more_for_all_levels(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = save_published(tmp_path, "llama", hidden_size=256, intermediate_size=4096, num_hidden_layers=8)  # 50 MiB
    loads = []
    monkeypatch.setattr(adapter, "load_base", lambda *given: loads.append(given) or load_base(*given))
    trainer = _Trainer(lambda _: None, threading.Event())
    one = Attempt(lora_rank=RANK, micro_batch=1)
    attempts = [one, *(one.model_copy(update={"gradient_checkpointing": True, "offload": each}) for each in OFFLOADS)]
    free_memory()
    taken = torch.empty(torch.cuda.mem_get_info(0)[0] - 44 * MIB, dtype=torch.uint8, device="cuda:0")
    answers = [trainer.answer(to_line(request_for(config_for(folder, 8, each), each))) for each in attempts]
    del taken
    assert [getattr(each, "reason", "fits") for each in answers] == [*["out_of_memory"] * 4, "fits"]
    assert len(loads) == 2
