"""Memory and time of a training step at a given rank, measured on synthetic examples of the model's input shape.

The steps are the same as in a real round, and use DP-SGD if the site has a privacy budget. No site data is read, and
the trained values are discarded.
"""

import ctypes
import resource
import statistics
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from raflora.common.errors import InvalidRequest, RafloraError
from raflora.common.lora.adapter import Factors, initial_adapter, slice_adapter
from raflora.common.lora.core_matrix import initial_cores
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.versions import WITH_ADAPTER_MUON
from raflora.common.tasks import Target, task_spec
from raflora.worker.config import WorkerConfig
from raflora.worker.data.loading import Example
from raflora.worker.offloading import SHARED_MEMORY
from raflora.worker.trainer.accelerator import shares_memory
from raflora.worker.trainer.dp.training import train_with_dp_sgd
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model, write_adapter
from raflora.worker.trainer.model.base_model import device_of
from raflora.worker.trainer.out_of_memory import free_memory
from raflora.worker.trainer.tasks.task import Collator, longest_input, num_embeddings, tokenizer_in
from raflora.worker.trainer.training import Report, TrainingOptions, train
from raflora.worker.trainer_protocol import DryRun, ModelOrder, Privacy

WARM_UP_STEPS = 2  # the first step allocates memory, and the second may still select kernels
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


@dataclass(frozen=True)
class StepCost:
    """The cost of one optimizer step."""

    peak_bytes: int
    seconds: float
    host_bytes: int = 0  # the peak of main memory, if the model is offloaded


def load_dry_run_setup(config: WorkerConfig, order: ModelOrder) -> DryRunSetup:
    """Load the base model as for training, without any data. Raises ModelError or SharedMemory."""
    if config.model.offloads and shares_memory(device := device_of(config.model)):
        raise SharedMemory(f'{device} computes in main memory, so offloading frees nothing; set model.offload = "auto"')
    model = load_model(config.model, order, is_private=config.policy.privacy is not None)
    preparation = model.task.prepare(model.folder, model.base, model.labels, config.data)
    clip = config.policy.privacy.clip if config.policy.privacy is not None else 0.0
    example = longest_example(model, config.data.max_length, preparation)
    setup = DryRunSetup(
        model, preparation.collator, example, clip, config.personalizes_with_adamw(order.task), config.model.offloads
    )
    # Keep the one-time costs of a process's first step (imports, kernels) out of the measurements.
    _train(setup, DryRun("", order, lora_rank=model.rank, micro_batch=1, steps=1), _ignore)
    return setup


def measure(setup: DryRunSetup, run: DryRun, report: Report) -> StepCost:
    """Train `run.steps` batches of `run.micro_batch` examples at `run.lora_rank` and return the cost of a step.

    The time is the median after warm-up. Raises InvalidRequest for fewer than WARM_UP_STEPS + 1 steps. Training errors,
    such as running out of memory, propagate.
    """
    if run.steps <= WARM_UP_STEPS:
        raise InvalidRequest(f"dry run: {run.steps} steps; more than the {WARM_UP_STEPS} warm-up steps are needed")
    if run.order.trains_core:
        write_adapter(setup.model, initial_cores(setup.model.spec, run.lora_rank, _SEED), scaling=1.0)
    else:
        trains_core = bool(run.order.extra_core_rank) and not setup.clip
        put_adapter(setup.model, run.lora_rank, run.frozen_ranks, has_extra_core=trains_core)
    ends: list[float] = []

    def note(step: int, total_steps: int, train_loss: float) -> None:
        if step > len(ends):
            ends.append(time.perf_counter())
        report(step, total_steps, train_loss)

    memory = _PeakMemory(setup.model.device)
    host = _PeakMemory(torch.device("cpu")) if setup.offloads else None
    examples = _train(setup, run, note)
    seconds = statistics.median(np.diff(ends[WARM_UP_STEPS - 1 :]).tolist())
    later = _personalization_bytes(setup, run)
    on_host = later * setup.model.has_host_factors
    host_bytes = host.peak_bytes() + on_host if host else 0
    return StepCost(memory.peak_bytes() + later - on_host, seconds * run.micro_batch / examples, host_bytes)


def put_adapter(model: AdaptedModel, rank: int, frozen_ranks: int = 0, *, has_extra_core: bool = False) -> None:
    """Write a seeded adapter of rank `rank` to the model, with a frozen remainder of rank `frozen_ranks`."""
    full = initial_adapter(model.spec, rank + frozen_ranks, _SEED)
    above = {n: Factors(f.lora_A[rank:], f.lora_B[:, rank:]) for n, f in full.modules.items()} if frozen_ranks else {}
    rank_slice = slice_adapter(full, rank, scaling=1.0)
    write_adapter(model, rank_slice, scaling=1.0, remainder=above, has_extra_core=has_extra_core)


def _personalization_bytes(setup: DryRunSetup, run: DryRun) -> int:
    """Return what personalization needs beyond the measured step. AdamW keeps one moment more than Muon."""
    if setup.personalizes_with_adamw and run.uses_adapter_muon and not setup.clip:
        return torch.float32.itemsize * setup.model.spec.per_rank * run.lora_rank
    return 0


def _train(setup: DryRunSetup, run: DryRun, report: Report) -> int:
    """Run the training steps and return the number of examples per step."""
    options = TrainingOptions(run.micro_batch)
    arguments: dict[str, Any] = {"collator": setup.collator, "report": report, "options": options}
    if not setup.clip:
        train(setup.model, [setup.example] * (run.steps * run.micro_batch), _plan(run), **arguments)
        return run.micro_batch
    examples = run.micro_batch
    # With a sampling rate of 1, every example is in every batch.
    privacy = Privacy(noise=1.0, clip=setup.clip, sampling_rate=1.0, steps=run.steps)
    train_with_dp_sgd(setup.model, [setup.example] * examples, _plan(run), privacy=privacy, **arguments)
    return examples


def _ignore(step: int, total_steps: int, train_loss: float) -> None:
    """Discard the progress report of the initial step."""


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
            length = _most_tokens(model, max_length)
            tokens = generator.integers(0, words, length).tolist()
            labels = {Target.TEXT: list(tokens), Target.TAGS: [0] * length}.get(target, label)
            return {"input_ids": tokens, "attention_mask": [1] * len(tokens), "labels": labels}
        case "pixel_values":
            height, width = _pair(config.image_size)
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
        if device.type == "mps":
            torch.mps.synchronize()
        elif device.type != "cpu":
            torch.get_device_module(device).synchronize(device)
            torch.get_device_module(device).reset_peak_memory_stats(device)
        else:
            _release_freed_memory()
            _reset_peak()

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
    except (OSError, StopIteration):
        # As on macOS, which counts in bytes. This peak covers the lifetime of the process, so it is never too low.
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else _KIBI)
    return int(kibibytes) * _KIBI


def _plan(run: DryRun) -> TrainingPlan:
    # With a learning rate of 0, the optimizer still does all of its work, but training cannot diverge.
    return TrainingPlan(
        learning_rate=0.0,
        local_steps=run.steps,
        local_epochs=0.0,
        batch_size=run.micro_batch,
        weight_decay=0.0,
        max_grad_norm=1.0,
        warmup_steps=0,
        seed=_SEED,
        lora_dropout=run.lora_dropout,
        uses_adapter_muon=run.uses_adapter_muon,
        recipe_name=WITH_ADAPTER_MUON if run.uses_adapter_muon else "",
    )


def _most_tokens(model: AdaptedModel, max_length: int) -> int:
    """Return the maximum input length allowed by the settings, the tokenizer and the model's positions."""
    return int(min(max_length, longest_input(model.base), tokenizer_in(model.folder).model_max_length))


def _pair(size: Any) -> tuple[int, int]:
    """Return the image height and width from a configuration value that is a single size or a pair."""
    if isinstance(size, int):
        return size, size
    height, width = size
    return int(height), int(width)
