"""Dry runs: synthetic examples in the model's input shape, and the memory and time of real steps on the CPU."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from tiny_models import BERT_ORDER, LLAMA_ORDER, MOODS, VIT_ORDER, save_bert, save_vit, tiny_llama
from torch.optim import AdamW
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.flop_counter import FlopCounterMode

from raflora.common.errors import InvalidRequest
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy
from raflora.worker.trainer import dry_run
from raflora.worker.trainer.dp.per_sample_gradients import NotPrivate
from raflora.worker.trainer.dry_run import DryRunSetup, load_dry_run_setup, longest_example, measure
from raflora.worker.trainer.model.adapter import read_adapter
from raflora.worker.trainer.tasks.features import FeatureClassifier, FeatureConfig
from raflora.worker.trainer_protocol import (
    DryRun,
    DryRunDone,
    ModelOrder,
    answer_from_line,
    request_from_line,
    to_line,
)

pytestmark = pytest.mark.torch

WIDTH = 1024
FEATURES_ORDER = ModelOrder(
    task="feature-classification",
    labels=MOODS,
    target_modules=("projection",),
    modules_to_save=(),
    lora_rank=8,
    seed=1,
)
MIB = 1 << 20


def save_wide_features(folder: Path, *, layers: int = 0, width: int = WIDTH) -> Path:
    config = FeatureConfig(  # type: ignore[call-arg] # every configuration accepts num_labels
        hidden_size=width if not layers else 16,
        num_hidden_layers=layers,
        num_attention_heads=2,
        intermediate_size=24,
        num_labels=len(MOODS),
    )
    FeatureClassifier(config).save_pretrained(folder)
    return folder


def bench_of(folder: Path, order: ModelOrder, max_length: int = 12, policy: SitePolicy = SitePolicy()) -> DryRunSetup:
    config = WorkerConfig(
        policy=policy,
        model=ModelConfig(path=str(folder), device="cpu", offline=True),
        data=DataConfig(train="there is no such file.jsonl", max_length=max_length),
    )
    return load_dry_run_setup(config, order)


def run(order: ModelOrder, rank: int, *, micro_batch: int = 2, steps: int = 4) -> DryRun:
    return DryRun("{}", order, lora_rank=rank, micro_batch=micro_batch, steps=steps)


def ignore(step: int, total_steps: int, train_loss: float) -> None:
    pass


@pytest.fixture(scope="module")
def wide(tmp_path_factory: pytest.TempPathFactory) -> DryRunSetup:
    return bench_of(save_wide_features(tmp_path_factory.mktemp("wide")), FEATURES_ORDER)


def test_a_language_model_is_measured_on_as_many_tokens_as_the_settings_allow(tmp_path: Path) -> None:
    setup = bench_of(tiny_llama(tmp_path, longest=40), LLAMA_ORDER, max_length=32)
    assert (len(setup.example["input_ids"]), len(setup.example["labels"])) == (32, 32)
    assert measure(setup, run(LLAMA_ORDER, 2), ignore).seconds > 0
    assert len(longest_example(setup.model, 64)["input_ids"]) == 40, "the model has no more positions"


@pytest.mark.search
def test_every_copy_of_the_example_is_computed(tmp_path: Path) -> None:
    setup = bench_of(tiny_llama(tmp_path, width=128), LLAMA_ORDER)  # wide enough to share tokens
    flops = []
    for micro_batch in 1, 4:
        with FlopCounterMode(display=False) as counter:
            measure(setup, run(LLAMA_ORDER, 2, micro_batch=micro_batch), ignore)
        flops.append(counter.get_total_flops())
    assert flops[1] == pytest.approx(4 * flops[0], rel=0.1)


@pytest.mark.parametrize("uses_muon", [False, True])
def test_a_dry_run_with_muon_allocates_no_state_of_adamw(uses_muon: bool, tmp_path: Path) -> None:
    order = replace(LLAMA_ORDER, extra_core_rank=8)
    setup = bench_of(tiny_llama(tmp_path), order)
    is_adamw = []
    with register_optimizer_step_post_hook(lambda optimizer, *_: is_adamw.append(isinstance(optimizer, AdamW))):
        measure(setup, replace(run(order, 2), frozen_ranks=6, uses_adapter_muon=uses_muon), ignore)
    assert set(is_adamw) == {not uses_muon}


def test_a_dry_run_leaves_room_only_for_personalization_with_adamw(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "status").write_text("VmHWM: 1024 kB")
    monkeypatch.setattr("raflora.worker.trainer.dry_run._STATUS", tmp_path / "status")
    setup = bench_of(tiny_llama(tmp_path), LLAMA_ORDER)
    muon = replace(run(LLAMA_ORDER, 2), uses_adapter_muon=True)
    assert measure(setup, muon, ignore).peak_bytes == MIB, "the local pass keeps Muon"
    one_moment = sum(each.nbytes for each in setup.model.live.parameters() if each.requires_grad)
    assert measure(replace(setup, personalizes_with_adamw=True), muon, ignore).peak_bytes == MIB + one_moment


def test_a_text_has_the_maximum_length_of_the_model_and_tokenizer(tmp_path: Path) -> None:
    setup = bench_of(save_bert(tmp_path), BERT_ORDER, max_length=100)
    assert (len(setup.example["input_ids"]), setup.example["labels"]) == (16, 0)
    assert measure(setup, run(BERT_ORDER, 8), ignore).peak_bytes > MIB


def test_an_image_has_the_model_s_channels_and_size(tmp_path: Path) -> None:
    setup = bench_of(save_vit(tmp_path), VIT_ORDER)
    assert setup.example["pixel_values"].shape == (1, 8, 8)
    assert measure(setup, run(VIT_ORDER, 2), ignore).seconds > 0


def test_features_are_pooled_or_per_token(wide: DryRunSetup, tmp_path: Path) -> None:
    assert wide.example["features"].shape == (WIDTH,)
    order = replace(FEATURES_ORDER, target_modules=("all-linear",))
    setup = bench_of(save_wide_features(tmp_path, layers=1), order, max_length=12)
    assert setup.example["features"].shape == (12, 16)
    assert measure(setup, run(order, 8), ignore).seconds > 0


@pytest.mark.search
def test_memory_grows_with_the_rank_by_the_size_of_factors_gradients_and_optimizer_state(tmp_path: Path) -> None:
    # malloc reuses resident heap pages that earlier tests have left, so only blocks above its largest mmap threshold,
    # 32 MiB, show reliably in the resident memory. One factor of this rank is such a block.
    width = 4096
    rank = 2056
    setup = bench_of(save_wide_features(tmp_path, width=width), FEATURES_ORDER)
    ranks = (8, rank, 8)
    small, large, small_again = (
        measure(setup, run(FEATURES_ORDER, each, steps=3), ignore).peak_bytes for each in ranks
    )
    # Two factors, each held as weight, gradient and two optimizer moments.
    at_least = (rank - 8) * 2 * width * 4 * 4
    assert small > 50 * MIB, "torch alone takes more"
    assert 0.7 * at_least < large - small < 4 * at_least
    assert large - small_again > at_least / 2, "the peak of a larger rank must not carry over to the next run"


def test_nothing_is_learned_and_every_step_is_reported(wide: DryRunSetup) -> None:
    steps: list[tuple[int, int]] = []
    measure(wide, run(FEATURES_ORDER, 4, steps=3), lambda step, total, _: steps.append((step, total)))
    assert steps == [(1, 3), (2, 3), (3, 3)]
    trained = read_adapter(wide.model)
    assert trained.rank == 4
    assert not trained.modules["body.projection"].lora_B.any()


def test_the_time_of_a_step_is_the_median_after_the_warm_up(wide: DryRunSetup, monkeypatch: pytest.MonkeyPatch) -> None:
    ends = iter((0.0, 1.0, 7.0, 107.0, 108.0, 110.0, 113.0))  # the second step takes 100 s, then 1, 2 and 3
    monkeypatch.setattr(dry_run, "time", SimpleNamespace(perf_counter=lambda: next(ends)))
    assert measure(wide, run(FEATURES_ORDER, 4, steps=5), ignore).seconds == 2.0


def test_a_slow_step_is_not_repeated(wide: DryRunSetup, monkeypatch: pytest.MonkeyPatch) -> None:
    ends = iter((0.0, 1.0, 1.25, 4.25))
    monkeypatch.setattr(dry_run, "time", SimpleNamespace(perf_counter=lambda: next(ends)))
    assert measure(wide, replace(run(FEATURES_ORDER, 4, steps=5), may_end_early=True), ignore).seconds == 3.0


def test_a_cpu_estimates_a_large_model_from_one_short_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    setup = bench_of(tiny_llama(tmp_path, longest=256), LLAMA_ORDER, max_length=256)
    request = replace(run(LLAMA_ORDER, 2, micro_batch=1), may_estimate=True)
    assert measure(setup, request, ignore).example_bytes == 0
    monkeypatch.setattr(dry_run, "_ESTIMATED_PARAMETERS", setup.model.base.num_parameters())
    shapes = []
    setup.model.base.get_input_embeddings().register_forward_pre_hook(lambda _, given: shapes.append(given[0].shape))
    assert measure(setup, request, ignore).example_bytes > 0
    assert shapes == [(1, 64)]


@pytest.mark.parametrize(
    ("max_logits_bytes", "uses_replay", "copies"), [(MIB, False, 0), (MIB, True, 2), (99, True, 2)]
)
def test_a_cpu_leaves_room_for_replay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, max_logits_bytes: int, uses_replay: bool, copies: int
) -> None:
    (tmp_path / "status").write_text("VmHWM: 1024 kB")
    monkeypatch.setattr(dry_run, "_STATUS", tmp_path / "status")
    monkeypatch.setattr(dry_run, "MAX_LOGITS_BYTES", max_logits_bytes)
    setup = bench_of(tiny_llama(tmp_path, longest=256), LLAMA_ORDER)
    logits_bytes = min(max_logits_bytes, 4 * 2 * 12 * setup.model.base.config.vocab_size)
    found = measure(setup, replace(run(LLAMA_ORDER, 2), uses_replay=uses_replay), ignore)
    assert found.peak_bytes == MIB + copies * logits_bytes


def test_with_a_privacy_budget_the_steps_use_dp_sgd(tmp_path: Path) -> None:
    policy = SitePolicy(privacy=PrivacyPolicy(epsilon=8))
    order = replace(VIT_ORDER, modules_to_save=("classifier",))
    assert measure(bench_of(save_vit(tmp_path), order, policy=policy), run(order, 2), ignore).seconds > 0
    order = replace(VIT_ORDER, modules_to_save=("classifier", "layernorm"))
    assert measure(bench_of(tmp_path, order), run(order, 2), ignore).seconds > 0
    with pytest.raises(NotPrivate, match="is a LayerNorm"):
        measure(bench_of(tmp_path, order, policy=policy), run(order, 2), ignore)


def test_steps_that_are_all_warm_up_are_refused(wide: DryRunSetup) -> None:
    with pytest.raises(InvalidRequest, match="more than the 2 warm-up steps are needed"):
        measure(wide, run(FEATURES_ORDER, 4, steps=2), ignore)


def test_an_exception_in_the_progress_callback_stops_the_measurement_and_the_model_stays_usable(
    wide: DryRunSetup,
) -> None:
    def stop(step: int, total_steps: int, train_loss: float) -> None:
        raise KeyError("nobody wants it")

    with pytest.raises(KeyError):
        measure(wide, run(FEATURES_ORDER, 4), stop)
    assert all(p.grad is None for p in wide.model.live.parameters())
    assert measure(wide, run(FEATURES_ORDER, 4), ignore).seconds > 0


def test_an_input_of_another_kind_is_refused_by_name(wide: DryRunSetup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wide.model.base, "main_input_name", "input_values", raising=False)
    with pytest.raises(InvalidRequest, match="FeatureClassifier takes 'input_values'"):
        longest_example(wide.model, 8)


def test_request_and_answer_survive_the_pipe() -> None:
    request = DryRun("{}", BERT_ORDER, lora_rank=8, micro_batch=2, steps=5, lora_dropout=0.1)
    assert request_from_line(to_line(request)) == request
    answer = DryRunDone(1 << 34, 0.25, "ab" * 32, 64, "cuda:0", 1 << 35)
    assert answer_from_line(to_line(answer)) == answer
