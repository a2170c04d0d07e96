"""Memory and time of a training step at a given rank, measured on synthetic examples of the model's input shape.

On a GPU, the steps are those of a real round, with replay and accumulated gradients, but with at most three
micro-batches. A CPU takes one micro-batch per step, and the sizes of the rest are added. The steps use DP-SGD if the
site has a privacy budget. No site data is read, and the trained values are discarded.
"""

import ctypes
import resource
import statistics
import sys
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path
from typing import Any

import numpy as np
import torch

from raflora.common.errors import InvalidRequest, RafloraError
from raflora.common.lora.adapter import Factors, initial_adapter, slice_adapter
from raflora.common.lora.core_matrix import initial_cores
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.versions import LATEST_CHAT
from raflora.common.tasks import Target, task_spec
from raflora.worker.config import ModelConfig, WorkerConfig
from raflora.worker.data.loading import Example
from raflora.worker.device.footprint import FLOAT32_BYTES, MAX_LOGITS_BYTES
from raflora.worker.device.offloading import SHARED_MEMORY
from raflora.worker.trainer.accelerator import limit_memory, shares_memory
from raflora.worker.trainer.dp.training import train_with_dp_sgd
from raflora.worker.trainer.general_chat import general_chat
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model, write_adapter
from raflora.worker.trainer.model.base_model import DIGEST_FILE, device_of
from raflora.worker.trainer.out_of_memory import failing_in_time, free_memory
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.replay_term import Conversations
from raflora.worker.trainer.tasks.task import Collator, length_limit, longest_input, num_embeddings, tokenizer_in
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import DryRun, ModelOrder, Privacy

WARM_UP_STEPS = 2  # the first step allocates memory, and the second may still select kernels
_SLOW_SECONDS = 0.5  # of a step whose time needs no repetition
_ESTIMATED_PARAMETERS = 20_000_000  # a CPU measures a smaller model in a few seconds
_SHORT_TOKENS = 64
_SHORT_SHARE = 8  # an estimate computes at least one in so many tokens
_FROZEN_BYTES = 12  # per LoRA parameter of the global rank: the remainder, and a core matrix's bases
_MAX_PASSES = 3  # per step; the second one's time stands for those that are left out
_REPLAY_ANSWER_TOKENS = 160  # the most that a conversation has
_REPLAY_TOP_TOKENS = 32
_REPLAY_COPIES = 2
_SEED = 0
_KIBI = 1024
_STATUS = Path("/proc/self/status")
_CLEAR_REFS = Path("/proc/self/clear_refs")
_RESET_PEAK = "5"  # resets the peak resident memory to the current value; see proc(5)


class SharedMemory(RafloraError):
    """Offloading would free nothing on this device, so it is not measured."""

    reason = SHARED_MEMORY


@dataclass(frozen=True)
class DryRunSetup:
    """A base model with LoRA layers, and one example of the maximum input length."""

    model: AdaptedModel
    collator: Collator
    example: Example
    clip: float = 0.0  # the site's DP-SGD clipping norm (DP-SGD steps cost more); 0: no DP-SGD
    personalizes_with_adamw: bool = False
    offloads: bool = False
    is_chat_model: bool = False  # no other model replays


@dataclass(frozen=True)
class StepCost:
    """The cost of one optimizer step."""

    peak_bytes: int
    seconds: float  # per micro-batch
    host_bytes: int = 0  # the peak of main memory, if the model is offloaded
    example_bytes: int = 0  # as in DryRunDone


def check_offloading(config: ModelConfig) -> None:
    """Raise SharedMemory if the settings offload on a device where that frees nothing."""
    if config.offloads and shares_memory(device := device_of(config)):
        raise SharedMemory(f'{device} computes in main memory, so offloading frees nothing; set model.offload = "auto"')


def load_dry_run_setup(config: WorkerConfig, order: ModelOrder) -> DryRunSetup:
    """Load the base model as for training, without any data. Raises ModelError or SharedMemory."""
    check_offloading(config.model)
    privacy = config.policy.privacy
    model = load_model(config.model, order, is_private=privacy is not None, digest_cache=config.state_dir / DIGEST_FILE)
    preparation = model.task.prepare(model.folder, model.base, model.labels, config.data)
    tokenizer = getattr(preparation, "tokenizer", None)
    return DryRunSetup(
        model,
        preparation.collator,
        longest_example(model, config.data.max_length, preparation),
        clip=privacy.clip if privacy else 0.0,
        personalizes_with_adamw=config.personalizes_with_adamw(order.task),
        offloads=config.model.offloads,
        is_chat_model=tokenizer is not None and general_chat(model, tokenizer) is not None,
    )


def measure(setup: DryRunSetup, run: DryRun, report: Report) -> StepCost:
    """Train `run.steps` steps in micro-batches of `run.micro_batch` at `run.lora_rank` and return the cost of a step.

    The time is the median after warm-up. Raises InvalidRequest for fewer than WARM_UP_STEPS + 1 steps. Training errors,
    such as running out of memory, propagate.
    """
    if run.steps <= WARM_UP_STEPS:
        raise InvalidRequest(f"dry run: {run.steps} steps; more than the {WARM_UP_STEPS} warm-up steps are needed")
    model = setup.model
    is_cpu = model.device.type == "cpu"
    if run.may_estimate and is_cpu and model.base.num_parameters() >= _ESTIMATED_PARAMETERS:
        return _estimate(setup, run, report)
    timer = _StepTimer(model.device, report, enough_seconds=_SLOW_SECONDS if run.may_end_early else inf)
    memory, host = _take_steps(setup, run, timer)
    later = _personalization_bytes(setup, run)
    on_host = later * model.has_host_factors
    unmeasured = _unmeasured_bytes(setup, run, len(timer.steps)) if is_cpu else 0
    return StepCost(
        peak_bytes=memory.peak_bytes() + later - on_host + unmeasured,
        seconds=timer.seconds_per_pass(_measured_passes(setup, run), _passes(run)),
        host_bytes=host.peak_bytes() + on_host if host else 0,
    )


def longest_conversations(example: Example) -> Conversations:
    """Return the largest that replay can be beside records like this one, whose system message it would repeat."""
    tokens = torch.tensor([example["input_ids"]] * 2)
    shape = (len(tokens), min(_REPLAY_ANSWER_TOKENS, tokens.shape[1] - 1))
    top_tokens = torch.arange(_REPLAY_TOP_TOKENS).clamp(max=int(tokens.max())).expand(*shape, -1)
    probabilities = torch.full(top_tokens.shape, 1 / (2 * _REPLAY_TOP_TOKENS))
    return Conversations(tokens, top_tokens, probabilities, torch.ones(shape, dtype=torch.bool))


def put_adapter(model: AdaptedModel, rank: int, frozen_ranks: int = 0, *, has_extra_core: bool = False) -> None:
    """Write a seeded adapter of rank `rank` to the model, with a frozen remainder of rank `frozen_ranks`."""
    full = initial_adapter(model.spec, rank + frozen_ranks, _SEED)
    above = {n: Factors(f.lora_A[rank:], f.lora_B[:, rank:]) for n, f in full.modules.items()} if frozen_ranks else {}
    rank_slice = slice_adapter(full, rank, scaling=1.0)
    write_adapter(model, rank_slice, scaling=1.0, remainder=above, has_extra_core=has_extra_core)


def _estimate(setup: DryRunSetup, run: DryRun, report: Report) -> StepCost:
    """Scale up one step on the beginning of a text, or on a whole example of another kind, without a frozen part."""
    example = setup.example
    scale = 1.0
    if example.keys() == {"input_ids", "attention_mask", "labels"} and (length := len(example["input_ids"])):
        short = min(length, max(_SHORT_TOKENS, length // _SHORT_SHARE))
        example = {
            name: each[:short] if isinstance(each, list) and len(each) == length else each
            for name, each in example.items()
        }
        scale = length / short
    timer = _StepTimer(setup.model.device, report, enough_seconds=0.0)
    plain = replace(run, order=replace(run.order, extra_core_rank=0), frozen_ranks=0)
    memory, _ = _take_steps(replace(setup, example=example), plain, timer)
    example_bytes = max(1, round(scale * (memory.peak_bytes() - memory.first_bytes)))
    frozen = _FROZEN_BYTES * setup.model.spec.per_rank * max(run.frozen_ranks, run.order.extra_core_rank)
    others = frozen + _personalization_bytes(setup, run) + _unmeasured_bytes(setup, run, steps=1)
    return StepCost(memory.first_bytes + example_bytes + others, scale * timer.steps[0], example_bytes=example_bytes)


def _take_steps(setup: DryRunSetup, run: DryRun, timer: _StepTimer) -> tuple[_PeakMemory, _PeakMemory | None]:
    """Return the peaks of the device and, with offloading, of main memory."""
    model = setup.model
    limit_memory(model.device)
    with failing_in_time(model.device.type):
        if run.order.trains_core:
            write_adapter(model, initial_cores(model.spec, run.lora_rank, _SEED), scaling=1.0)
        else:
            trains_core = bool(run.order.extra_core_rank) and not setup.clip
            put_adapter(model, run.lora_rank, run.frozen_ranks, has_extra_core=trains_core)
        peaks = _PeakMemory(model.device), _PeakMemory(torch.device("cpu")) if setup.offloads else None
        with suppress(_Timed), model.live.register_forward_pre_hook(timer.begin):
            _train(setup, run, timer)
    return peaks


def _personalization_bytes(setup: DryRunSetup, run: DryRun) -> int:
    """Return what personalization needs beyond the measured step. AdamW keeps one moment more than Muon."""
    if setup.personalizes_with_adamw and run.uses_adapter_muon and not setup.clip:
        return torch.float32.itemsize * setup.model.spec.per_rank * run.lora_rank
    return 0


def _unmeasured_bytes(setup: DryRunSetup, run: DryRun, steps: int) -> int:
    """Return what a CPU's real step may hold beyond the measured ones."""
    model = setup.model
    trained = sum(each.nbytes for each in model.live.parameters() if each.requires_grad)
    moments = 0 if steps > 1 else 1 if run.uses_adapter_muon and not setup.clip else 2  # the first step makes them
    found = trained * (moments + (_passes(run) > 1))
    if task_spec(model.task.name).is_language_model:
        # Room for replay's texts and the frozen states.
        row_bytes = FLOAT32_BYTES * model.base.config.get_text_config().vocab_size
        tile_bytes = min(MAX_LOGITS_BYTES, row_bytes * run.micro_batch * _num_tokens(setup.example))
        found += _REPLAY_COPIES * tile_bytes if run.uses_replay and setup.is_chat_model else 0
    return found


def _num_tokens(example: Example) -> int:
    """A preference pair has two texts."""
    return sum(len(values) for name, values in example.items() if name.endswith("ids"))


def _passes(run: DryRun) -> int:
    return max(1, run.batch_size // run.micro_batch)


def _measured_passes(setup: DryRunSetup, run: DryRun) -> int:
    return 1 if setup.clip or setup.model.device.type == "cpu" else min(_MAX_PASSES, _passes(run))


def _train(setup: DryRunSetup, run: DryRun, report: Report) -> None:
    model = setup.model
    plan = _plan(run, run.micro_batch * _measured_passes(setup, run))
    replays = run.uses_replay and setup.is_chat_model and model.device.type != "cpu"
    options = TrainingOptions(run.micro_batch, replay=longest_conversations(setup.example) if replays else None)
    arguments: dict[str, Any] = {"collator": setup.collator, "report": report, "options": options}
    if setup.clip:  # with a sampling rate of 1, every example is in every batch
        privacy = Privacy(noise=1.0, clip=setup.clip, sampling_rate=1.0, steps=run.steps)
        train_with_dp_sgd(model, [setup.example] * plan.batch_size, plan, privacy=privacy, **arguments)
    else:
        train(model, [setup.example] * (run.steps * plan.batch_size), plan, **arguments)


class _Timed(Exception):
    """The remaining steps are not needed."""


class _StepTimer:
    """A progress callback that times each optimizer step, and its second micro-batch."""

    def __init__(self, device: torch.device, report: Report, *, enough_seconds: float) -> None:
        self.steps: list[float] = []  # their seconds
        self._passes: list[float] = []
        self._device = device
        self._report = report
        self._enough_seconds = enough_seconds  # of a step after which no other is needed
        self._marks = [time.perf_counter()]  # the start of this step, and the ends of its micro-batches
        self._has_begun = False

    def begin(self, *_: Any) -> None:
        """Start the first step at the first forward pass, after the round has been set up."""
        if not self._has_begun:
            self._has_begun = True
            self._marks = [time.perf_counter()]

    def __call__(self, step: int, total_steps: int, train_loss: float) -> None:
        """Note the end of a step or, if `step` has not risen, of a micro-batch. Raises _Timed."""
        _synchronize(self._device)
        marks = [*self._marks, time.perf_counter()]
        is_end = step > len(self.steps)
        self._marks = marks[-1:] if is_end else marks
        self._report(step, total_steps, train_loss)
        if not is_end:
            return
        self.steps.append(marks[-1] - marks[0])
        self._passes.append(marks[2] - marks[1] if len(marks) > _MAX_PASSES else 0.0)
        # A GPU's first step loads kernels, and its peak lacks the optimizer's state.
        is_warm = len(self.steps) > 1 or self._device.type == "cpu"
        if is_warm and self.steps[-1] >= self._enough_seconds:
            raise _Timed

    def seconds_per_pass(self, measured: int, passes: int) -> float:
        """Return a micro-batch's share of a step of `passes` micro-batches, of which `measured` were made."""
        step, one = (statistics.median(each[WARM_UP_STEPS:] or each[-1:]) for each in (self.steps, self._passes))
        return (step + (passes - measured) * one) / passes if measured == _MAX_PASSES else step / measured


def _synchronize(device: torch.device) -> None:
    if device.type == "mps":
        torch.mps.synchronize()
    elif device.type != "cpu":
        torch.get_device_module(device).synchronize(device)


def longest_example(model: AdaptedModel, max_length: int, preparation: Any = None) -> Example:
    """Return a random example of the largest shape that the model accepts with these settings."""
    base = model.base
    config = model.base.config
    generator = np.random.default_rng(_SEED)
    target = task_spec(model.task.name).target
    label = [0.0] * len(model.labels) if target in (Target.LABEL_SET, Target.NUMBER) else 0
    if hasattr(preparation, "longest_example"):  # of a task whose examples have a form of their own
        length = min(max_length, longest_input(base))
        example: Example = preparation.longest_example(generator.integers(0, num_embeddings(base), length).tolist())
        return example
    match base.main_input_name:
        case "input_ids":
            words = config.get_text_config().vocab_size
            length = length_limit(max_length, tokenizer_in(model.folder), base)[0]
            tokens = generator.integers(0, words, length).tolist()
            labels = {Target.TEXT: list(tokens), Target.TAGS: [0] * length}.get(target, label)
            return {"input_ids": tokens, "attention_mask": [1] * len(tokens), "labels": labels}
        case "pixel_values":
            height, width = np.broadcast_to(config.image_size, 2).tolist()  # a single size or a pair
            pixels = generator.standard_normal((config.num_channels, height, width), dtype=np.float32)
            return {"pixel_values": torch.from_numpy(pixels), "labels": label}
        case "features":
            shape = (max_length, config.hidden_size) if config.num_hidden_layers else (config.hidden_size,)
            return {"features": generator.standard_normal(shape, dtype=np.float32), "labels": 0}
        case other:
            raise InvalidRequest(f"dry run: {type(base).__name__} takes {other!r}; cannot generate such an example")


class _PeakMemory:
    """Peak memory since construction: memory reserved by torch on a GPU, otherwise the process's resident memory.

    Neither includes the GPU memory that the driver itself uses (a few hundred megabytes).
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        free_memory()
        _synchronize(device)
        if device.type == "cpu":
            _release_freed_memory()
            _reset_peak()
        elif device.type != "mps":
            torch.get_device_module(device).reset_peak_memory_stats(device)
        self.first_bytes = self.peak_bytes()

    def peak_bytes(self) -> int:
        """Return the peak so far."""
        if self._device.type == "mps":  # records no peak, but keeps freed memory until its cache is emptied
            return int(torch.mps.driver_allocated_memory())
        if self._device.type != "cpu":
            return int(torch.get_device_module(self._device).max_memory_reserved(self._device))
        return _resident_peak_bytes()


def _release_freed_memory() -> None:
    """Release freed memory to the OS, or memory from an earlier, larger measurement would still count as resident."""
    if sys.platform.startswith("linux") and hasattr(libc := ctypes.CDLL(None), "malloc_trim"):
        libc.malloc_trim(0)


def _reset_peak() -> None:
    try:
        _CLEAR_REFS.write_text(_RESET_PEAK, encoding="ascii")
    except OSError:
        # Some sandboxes forbid the reset. The peak then covers the lifetime of the process, including model loading,
        # so it may be too high but is never too low.
        print("dry run: this system cannot reset the peak; memory use may be overestimated", file=sys.stderr)


def _resident_peak_bytes() -> int:
    try:
        lines = _STATUS.read_text(encoding="ascii", errors="replace").splitlines()
        kibibytes = next(line.split()[1] for line in lines if line.startswith("VmHWM:"))
    except OSError, StopIteration:
        # As on macOS, which counts in bytes. This peak covers the lifetime of the process, so it is never too low.
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else _KIBI)
    return int(kibibytes) * _KIBI


def _plan(run: DryRun, batch_size: int) -> TrainingPlan:
    # With a learning rate of 0, the optimizer still does all of its work, but training cannot diverge.
    return TrainingPlan(
        learning_rate=0.0,
        local_steps=run.steps,
        local_epochs=0.0,
        batch_size=batch_size,
        weight_decay=0.0,
        max_grad_norm=1.0,
        warmup_steps=0,
        seed=_SEED,
        lora_dropout=run.lora_dropout,
        uses_adapter_muon=run.uses_adapter_muon,
        recipe_name=LATEST_CHAT if run.uses_adapter_muon else "",
    )
