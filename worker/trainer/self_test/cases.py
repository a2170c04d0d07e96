"""The self-test's cases. Each trains with the worker's own code, and is compared with a reference on the CPU.

The reference is a plain backward pass in float32, without our loop, micro-batches, quantization or checkpointing.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from raflora.common.lora.core_matrix import name_of_core
from raflora.common.lora.drift import NO_DRIFT
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.privacy.queries import Query, SumRequest
from raflora.common.recipe.versions import LATEST_CHAT, Recipe
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.trainer.accelerator import emulates_bfloat16
from raflora.worker.trainer.dp.sums import Summed, clipped_sum
from raflora.worker.trainer.dp.training import train_with_dp_sgd
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model
from raflora.worker.trainer.model.core_with_slice import named_cores
from raflora.worker.trainer.out_of_memory import MicroBatch
from raflora.worker.trainer.self_test.models import BATCH_SIZE, CLASSIFIER, LANGUAGE, batch_for, drift_for, write_start
from raflora.worker.trainer.self_test.references import first_adapter_step, first_muon_step, gradient_sum
from raflora.worker.trainer.tasks.task import Collator
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import ModelOrder, Privacy

_STEPS = 6  # float16 may skip its first steps while it finds a loss scale
_CLIP = 0.01  # below the norm of every example's gradient
_NEVER_CLIPPED = 1e9
_FITTING_EXAMPLES = 2
_IMPOSSIBLE_BYTES = 1 << 50
_LOSS_TOLERANCE = 0.01
# Relative error of a gradient; float32 may use TF32.
_FLOAT32_TOLERANCE = 0.02
_ROUNDED_TOLERANCE = 0.1
_MUON_STEP = 0.05
_STEP_TOLERANCE = 0.1  # Newton-Schulz amplifies the rounding of TF32
_ROUNDED_STEP_TOLERANCE = 0.25  # and that of a gradient in 16 bits
_NOISE_TOLERANCE = 0.1  # more than six standard errors of the measured deviation


@dataclass(frozen=True)
class Case:
    """One path through the training code."""

    name: str
    settings: Mapping[str, Any] = field(default_factory=dict)  # of [model]
    order: ModelOrder = LANGUAGE
    has_core: bool = False
    noise: float | None = None  # DP-SGD's noise multiplier; None: no DP-SGD
    runs_out_of_memory: bool = False
    uses_muon: bool = False
    corrects_drift: bool = False
    uses_adapter_muon: bool = False


@dataclass(frozen=True)
class CaseResult:
    """The verdict on a case, with its measurements."""

    name: str
    is_ok: bool
    found: str


@dataclass
class _Measured:
    losses: dict[int, float] = field(default_factory=dict)  # by step, from 1
    gradients: dict[str, torch.Tensor] = field(default_factory=dict)  # of the first step
    micro_batch: int = BATCH_SIZE
    cores: dict[int, torch.Tensor] = field(default_factory=dict)  # stacked, after each step


def cases_for(device: torch.device) -> list[Case]:
    """Return the cases that this device and the installed libraries support."""
    is_gpu = device.type != "cpu"
    halves = ["bfloat16"] * (not is_gpu or not emulates_bfloat16(device)) + ["float16"] * is_gpu
    bits = ("4bit", "8bit") if find_spec("bitsandbytes") else ()
    precisions = {dtype: {"dtype": dtype} for dtype in ("float32", *halves)}
    precisions |= {quantization: {"quantization": quantization} for quantization in bits}
    offloaded = {
        name: {**settings, "offload": "blocks", "gradient_checkpointing": True}
        for name, settings in precisions.items()
        if name in ("float32", "float16", "4bit")
    }
    return [
        Case("float32"),
        Case("classifier", order=CLASSIFIER),
        *(Case(dtype, {"dtype": dtype}, has_core=True) for dtype in halves),
        *(Case(quantization, {"quantization": quantization}, has_core=True) for quantization in bits),
        Case("core matrix", has_core=True),
        Case("Muon", has_core=True, uses_muon=True),
        *([Case("Muon in float16", {"dtype": "float16"}, has_core=True, uses_muon=True)] if is_gpu else ()),
        Case("drift correction", has_core=True, uses_muon=True, corrects_drift=True),
        *(Case(f"recipe 5 in {name}", precisions[name], has_core=True, uses_adapter_muon=True) for name in precisions),
        Case("checkpointing", {"gradient_checkpointing": True}, has_core=True),
        *(Case(f"offloading in {name}", offloaded[name], has_core=True) for name in offloaded),
        Case("recipe 5 offloaded", offloaded["float32"], has_core=True, uses_adapter_muon=True),
        Case("DP language model", noise=0.0),
        Case("DP classifier", order=CLASSIFIER, noise=0.0),
        Case("DP noise", noise=1.0),
        Case("private step", order=replace(LANGUAGE, trains_core=True)),
        Case("out of memory", runs_out_of_memory=True),
    ]


def run_case(case: Case, folder: Path, device: str) -> CaseResult:
    """Run a case on the models that `save_models` wrote to `folder`. An error is a failed case."""
    try:
        if case.order.trains_core:
            return _private_step(case, folder, device)
        on_cpu, collator = _loaded(case, folder, {"device": "cpu"})
        expected = _reference(case, on_cpu, collator)
        model, collator = _loaded(case, folder, {"device": device, **case.settings})
        # Muon's first step is compared, so find the loss scale first.
        if (case.uses_muon or case.uses_adapter_muon) and model.dtype == torch.float16:
            idle = replace(_plan_for(case), learning_rate=0.0, muon_step=0.0)
            train(model, batch_for(case.order), idle, collator=collator, report=lambda *_: None)
        if case.uses_adapter_muon:
            return _adapter_step(case, model, collator, first_adapter_step(on_cpu, expected.gradients, _plan_for(case)))
        return _compare(case, _trained(case, model, collator), expected, model)
    except Exception as error:
        return CaseResult(case.name, False, f"{type(error).__name__}: {error}".strip().partition("\n")[0])


def _loaded(case: Case, folder: Path, settings: Mapping[str, Any]) -> tuple[AdaptedModel, Collator]:
    config = ModelConfig(path=str(folder / case.order.task), offline=True, **settings)
    model = load_model(config, case.order, is_private=case.noise is not None or case.order.trains_core)
    collator = model.task.prepare(model.folder, model.base, model.labels, DataConfig()).collator
    if not case.order.trains_core:
        write_start(model, has_core=case.has_core, drift=drift_for(model) if case.corrects_drift else NO_DRIFT)
    return model, collator


def _private_step(case: Case, folder: Path, device: str) -> CaseResult:
    """Check the sum that a site of a private federation computes, before the agent adds noise to it."""
    examples = batch_for(case.order)
    (model, collator) = _loaded(case, folder, {"device": "cpu"})
    expected = gradient_sum(model, examples, collator)
    model, collator = _loaded(case, folder, {"device": device})
    summed = Summed(examples, [[number] for number in range(len(examples))], collator)
    found = clipped_sum(model, summed, SumRequest(Query.GRADIENTS, 1.0), BATCH_SIZE, lambda *_: None)
    error = float((torch.from_numpy(found[: len(expected)]) - expected).norm() / expected.norm())
    summary = f"{model.device}: error of the sum of gradients {error:.2%} (limit {_FLOAT32_TOLERANCE:.0%})"
    return CaseResult(case.name, error <= _FLOAT32_TOLERANCE, summary)


def _adapter_step(
    case: Case, model: AdaptedModel, collator: Collator, expected: Mapping[str, torch.Tensor]
) -> CaseResult:
    """Check recipe 5's first step by its worst matrix, and that the loss falls."""
    losses: dict[int, float] = {}

    def matrices() -> dict[str, torch.Tensor]:
        return {name: model.live.get_parameter(name).detach().cpu().clone() for name in expected}

    def report(step: int, _total_steps: int, train_loss: float) -> None:
        losses.setdefault(step, train_loss)
        after.setdefault(step, matrices())

    after = {0: matrices()}
    train(model, batch_for(case.order), _plan_for(case), collator=collator, report=report)
    errors = [(after[1][name] - after[0][name] - step).norm() / step.norm() for name, step in expected.items()]
    worst = float(torch.stack(errors).max())
    allowed = _STEP_TOLERANCE if _is_exact(case, model) else _ROUNDED_STEP_TOLERANCE
    summary = f"loss {losses[1]:.4f} to {losses[_STEPS]:.4f}, step error {worst:.2%} (limit {allowed:.0%})"
    return CaseResult(case.name, worst <= allowed and losses[_STEPS] < losses[1], f"{model.device}: {summary}")


def _is_exact(case: Case, model: AdaptedModel) -> bool:
    return model.dtype == torch.float32 and "quantization" not in case.settings


def _plan_for(case: Case) -> TrainingPlan:
    plan = TrainingPlan(1e-3, _STEPS, 0.0, BATCH_SIZE, 0.0, _NEVER_CLIPPED, warmup_steps=0, seed=0)
    if case.uses_adapter_muon:
        return replace(plan, uses_adapter_muon=True, recipe_name=LATEST_CHAT)
    return replace(plan, muon_step=_MUON_STEP * case.uses_muon, corrects_drift=case.corrects_drift)


def _cores_of(model: AdaptedModel) -> torch.Tensor:
    return Recipe.core_step * torch.stack([core.detach().cpu() for core in named_cores(model.live).values()])


def _step_error(case: Case, found: _Measured, model: AdaptedModel) -> float:
    """Return the cores' error after the first step, and after the drift is taken out again, relative to that step."""
    gradients = {name: found.gradients[name] for name in named_cores(model.live)}
    step = first_muon_step(gradients, _plan_for(case))
    drifts = drift_for(model)
    drift = case.corrects_drift * torch.stack([torch.from_numpy(drifts[name_of_core(name)]) for name in model.layers])
    errors = found.cores[1] - (step + drift / _STEPS), _cores_of(model) - (found.cores[_STEPS] - drift)
    return float(torch.cat(errors).norm() / step.norm())


def _reference(case: Case, model: AdaptedModel, collator: Collator) -> _Measured:
    """Return the loss and gradients of the batch. For DP-SGD, they are means over clipped single examples."""
    trained = {name: parameter for name, parameter in model.live.named_parameters() if parameter.requires_grad}
    examples = batch_for(case.order)
    is_private = case.noise is not None
    batches = [[example] for example in examples] if is_private else [examples]
    found = _Measured({1: 0.0}, {name: torch.zeros_like(parameter) for name, parameter in trained.items()})
    for batch in batches:
        loss = model.live(**collator(batch)).loss
        gradients = torch.autograd.grad(loss, list(trained.values()))
        norm = float(torch.cat([gradient.flatten() for gradient in gradients]).norm())
        for name, gradient in zip(trained, gradients, strict=True):
            found.gradients[name] += gradient * (min(1.0, _CLIP / norm) if is_private else 1.0) / len(batches)
        found.losses[1] += float(loss.detach()) / len(batches)
    return found


def _trained(case: Case, model: AdaptedModel, collator: Collator) -> _Measured:
    """Train on the batch for some steps, and record the gradients that the optimizer receives first."""
    found = _Measured()
    examples = batch_for(case.order)
    plan = _plan_for(case)

    def record_gradients(*_: Any) -> None:
        gradients = {name: p.grad.cpu().clone() for name, p in model.live.named_parameters() if p.grad is not None}
        if not found.gradients and all(gradient.isfinite().all() for gradient in gradients.values()):
            found.gradients = gradients

    def report(step: int, _total_steps: int, train_loss: float) -> None:
        found.losses.setdefault(step, train_loss)
        if case.uses_muon:
            found.cores.setdefault(step, _cores_of(model))

    def exhaust_memory(*_: Any) -> None:
        if case.runs_out_of_memory and found.micro_batch > _FITTING_EXAMPLES:
            torch.empty(_IMPOSSIBLE_BYTES, dtype=torch.uint8, device=model.device)

    def work(micro_batch: int) -> None:
        found.micro_batch = micro_batch
        options = TrainingOptions(micro_batch)
        how: dict[str, Any] = {"collator": collator, "report": report, "options": options}
        if case.noise is None:
            train(model, examples, plan, **how)
        else:
            privacy = Privacy(noise=case.noise, clip=_CLIP, sampling_rate=1.0, steps=_STEPS)
            train_with_dp_sgd(model, examples, plan, privacy=privacy, **how)

    model.base.get_input_embeddings().register_forward_pre_hook(exhaust_memory)
    with register_optimizer_step_pre_hook(record_gradients):
        MicroBatch().fit(work, batch_size=BATCH_SIZE, doing=case.name, device=str(model.device))
    return found


def _compare(case: Case, found: _Measured, expected: _Measured, model: AdaptedModel) -> CaseResult:
    if found.gradients.keys() != expected.gradients.keys():
        counts = f"{len(found.gradients)} parameters got finite gradients, but {len(expected.gradients)} should"
        return CaseResult(case.name, False, counts)
    errors = {name: found.gradients[name] - gradient for name, gradient in expected.gradients.items()}
    first = found.losses[1]
    last = found.losses[_STEPS]
    reference = expected.losses[1]
    is_ok = abs(first - reference) <= _LOSS_TOLERANCE * reference
    summary = f"{model.device}, {str(model.dtype).removeprefix('torch.')}: loss {first:.4f} (CPU {reference:.4f})"
    if case.noise:
        deviation = float(torch.cat([error.flatten() for error in errors.values()]).std()) * BATCH_SIZE / _CLIP
        is_ok = is_ok and abs(deviation / case.noise - 1) <= _NOISE_TOLERANCE
        return CaseResult(case.name, is_ok, f"{summary}, noise multiplier {deviation:.2f} (requested {case.noise:.2f})")
    # The worst tensor decides, because an error in a small gradient would vanish in the norm over all of them.
    worst = float(torch.stack([error.norm() / expected.gradients[name].norm() for name, error in errors.items()]).max())
    allowed = _FLOAT32_TOLERANCE if _is_exact(case, model) else _ROUNDED_TOLERANCE
    is_ok = is_ok and worst <= allowed and last < first
    summary += f" to {last:.4f}, gradient error {worst:.2%} (limit {allowed:.0%})"
    if case.uses_muon:
        error = _step_error(case, found, model)
        is_ok = is_ok and error <= _STEP_TOLERANCE
        summary = f"{summary}, step error {error:.2%}"
    if case.runs_out_of_memory:
        is_ok = is_ok and found.micro_batch == _FITTING_EXAMPLES
        summary += f", micro-batch {BATCH_SIZE} to {found.micro_batch}"
    return CaseResult(case.name, is_ok, summary)
