"""`raflora probe`: profile training on this machine and propose a rank. It does not read the site's data."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from cyclopts.types import PositiveFloat, PositiveInt

from raflora.cli.planning.probe_federation import handshake_from_coordinator, handshake_from_file
from raflora.cli.planning.probe_screen import ProbeReport, ProbeScreen, as_json, screen_of
from raflora.cli.support.errors import ExitCode
from raflora.cli.support.output import Format, print_screen, require_torch
from raflora.cli.support.roles import settings_of
from raflora.common.errors import BaseModelMismatch, ConfigError
from raflora.common.modes import TrainedParts
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.agent.auth.identity import lock_state_dir
from raflora.worker.agent.gpu_sharing.scheduler import DeviceScheduler
from raflora.worker.agent.guard import policy, validation
from raflora.worker.agent.guard.policy_file import with_policy_file
from raflora.worker.agent.messages import HandshakeResult
from raflora.worker.agent.profiling.choice import quantizations_for
from raflora.worker.agent.profiling.data_defaults import has_choices_to_make, with_data_defaults
from raflora.worker.agent.profiling.measurement import FILE_NAME, Attempt, Probe, write_probe
from raflora.worker.agent.profiling.proposal import (
    MAX_LEVELS,
    CannotMeasure,
    SearchResult,
    SearchSpace,
    default_levels,
    propose,
    usable_share,
)
from raflora.worker.agent.supervision.process import TaskFailed, TrainerDied
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import WorkerConfig
from raflora.worker.device.offloading import SHARED_MEMORY, offloads_for
from raflora.worker.distributed.accelerate_file import apply_launch_options
from raflora.worker.distributed.options import LaunchOptions
from raflora.worker.trainer_protocol import DryRun, DryRunDone, ModelOrder

MIN_STEPS = 3  # including two warm-up steps
DEFAULT_MEMORY_SHARE = 0.9  # used if the coordinator does not report its own value


@Parameter(name="*")
@dataclass(frozen=True)
class ProbeOptions:
    """Options for the measurements and the memory limit."""

    levels: str = ""
    """Candidate ranks, such as 8,16,32,64. Default: the operator's levels, or powers of two up to the global rank."""
    batch_size: PositiveInt | None = None
    """Examples per optimizer step. Default: the federation's batch size."""
    memory_share: PositiveFloat | None = None
    """The fraction of device memory that a step may use. Default: the operator's ranks.memory_share."""
    steps: int = 5
    """Training steps per measurement. The first two are warm-up steps. Slow steps are not repeated."""


async def probe(
    *,
    config: Annotated[Path | None, Parameter(help="The worker's settings file.")] = None,
    federation: Annotated[
        Path | None, Parameter(help="Read the operator's federation.toml instead of querying the coordinator.")
    ] = None,
    coordinator: Annotated[
        str | None, Parameter(help="The coordinator's HOST:PORT. Default: the address in the settings.")
    ] = None,
    measuring: ProbeOptions = ProbeOptions(),
    timeout_seconds: Annotated[
        PositiveFloat, Parameter(name="--timeout", help="Seconds to wait for the coordinator.")
    ] = 30.0,
    set_: Annotated[tuple[str, ...], Parameter(name="--set", help="Override a setting as KEY=VALUE. Repeatable.")] = (),
    format: Format = "table",
) -> int:
    """Find the largest LoRA rank that fits this machine.

    Proposes a rank, a micro-batch size, a quantization and what to offload, in probe.json in the worker's state_dir. A
    worker with rank = 0 takes these, and sends the measurements when it joins. Stop the worker before probing. The exit
    code is 1 if no rank fits.
    """
    address = () if coordinator is None else (f"coordinator.address={coordinator}",)
    # Apply the launch file's precision, checkpointing and micro-batch size, because training will use them.
    settings, asked = apply_launch_options(settings_of(WorkerConfig, config, overrides=(*set_, *address)))
    _check(settings, asked, measuring)
    set_up_logs("text", "warning")
    settings = with_policy_file(settings)
    with lock_state_dir(settings.state_dir):
        handshake = (
            handshake_from_file(federation)
            if federation
            else await handshake_from_coordinator(settings, timeout_seconds)
        )
        validation.check_handshake(handshake)
        policy.check_handshake(settings.policy, handshake)
        # The steps must have the length that the worker will train.
        if "max_length" not in settings.data.model_fields_set and has_choices_to_make(settings):
            settings = await with_data_defaults(settings, handshake)
        found = await measure_machine(settings, asked, handshake, measuring)
    if format == "json":
        print(json.dumps(as_json(found), indent=2))
    else:
        print_screen(screen_of(found))
    return ExitCode.OK if found.answer.proposal is not None else ExitCode.FAILED


async def measure_machine(
    settings: WorkerConfig, asked: LaunchOptions, handshake: HandshakeResult, measuring: ProbeOptions
) -> ProbeReport:
    """Search for the rank that fits, and write probe.json. Raises as `run_measurements` does."""
    space = _search_space(settings, asked, handshake, measuring)
    with ProbeScreen() as screen:
        trainer = TrainerProcess(settings.policy.max_task_seconds, turns=DeviceScheduler(settings))
        async with trainer.turn("probe", on_wait=screen.waits):
            answer = await run_measurements(ProbeContext(settings, handshake, measuring.steps, trainer), space, screen)
        trainer.turns.give_back()  # joining goes on in this process, and would wait for its own lock
    return ProbeReport(settings, space, answer, _save_probe(settings, handshake, space, answer))


def _check(settings: WorkerConfig, asked: LaunchOptions, measuring: ProbeOptions) -> None:
    """Raise ConfigError or Failed if this configuration cannot be measured."""
    if measuring.steps < MIN_STEPS:
        raise ConfigError(f"--steps {measuring.steps}: must be at least {MIN_STEPS}, because two steps are warm-up")
    if measuring.memory_share is not None and measuring.memory_share > 1:
        raise ConfigError(f"--memory-share {measuring.memory_share:g}: must be a fraction of at most 1")
    if settings.evaluator:
        raise ConfigError("evaluator = true: an evaluator does not train, so there is no rank to propose")
    if asked.sharding is not None:
        raise ConfigError(
            f"{settings.launch.accelerate_config or 'launch.shard_base'} shards the base model, but the probe can only "
            "measure one process with the full base model; set rank and batch_size in worker.toml manually, starting "
            "with small values"
        )
    require_torch("`raflora probe`")


def _search_space(
    settings: WorkerConfig, asked: LaunchOptions, handshake: HandshakeResult, measuring: ProbeOptions
) -> SearchSpace:
    batch_size = measuring.batch_size or handshake.batch_size
    is_private = settings.policy.privacy is not None
    quantizations = quantizations_for(is_private=is_private)
    return SearchSpace(
        levels=_levels(settings, handshake, measuring.levels),
        batch_size=_share_of_one_process(batch_size, asked.processes),
        memory_batch=settings.batch_size,
        quantizations=_choices_for(settings, "quantization", quantizations, settings.model.quantization),
        checkpointings=_choices_for(
            settings, "gradient_checkpointing", (False, True), settings.model.gradient_checkpointing
        ),
        memory_share=measuring.memory_share or handshake.memory_share or DEFAULT_MEMORY_SHARE,
        offloads=offloads_for(settings.model.offload, is_private=is_private or handshake.trains_core),
    )


def _share_of_one_process(batch_size: int, processes: int) -> int:
    """Return the batch size of one process. A group splits each batch evenly across GPUs, and one GPU is measured."""
    return batch_size // processes if batch_size % processes == 0 else batch_size


def _choices_for[Choice](
    settings: WorkerConfig, key: str, choices: tuple[Choice, ...], chosen: Choice
) -> tuple[Choice, ...]:
    """Return all choices, or only `chosen` if the site has set this key explicitly."""
    return (chosen,) if key in settings.model.model_fields_set else choices


def _levels(settings: WorkerConfig, handshake: HandshakeResult, wanted: str) -> tuple[int, ...]:
    """Return the candidate ranks in ascending order, within the federation's and the site's limits.

    In a core-only federation, every site uses the global rank. Raises ConfigError if the levels are invalid.
    """
    if handshake.trained_parts is TrainedParts.CORE:
        return (handshake.model.global_rank,)
    most = min(handshake.model.global_rank, settings.policy.max_rank)
    if not wanted:
        levels = handshake.rank_levels or default_levels(most)
    else:
        try:
            levels = tuple(sorted({int(level) for level in wanted.split(",")}))
        except ValueError:
            raise ConfigError(f"--levels {wanted}: expected comma-separated ranks, for example 8,16,32") from None
    allowed = tuple(level for level in levels if 1 <= level <= most)
    if not allowed:
        raise ConfigError(
            f"levels {list(levels)}: none is between 1 and {most} (the federation's global rank is "
            f"{handshake.model.global_rank}, and this site's policy.max_rank is {settings.policy.max_rank})"
        )
    if len(allowed) > MAX_LEVELS:
        raise ConfigError(f"levels: found {len(allowed)}, but at most {MAX_LEVELS} can be measured; pass --levels")
    return allowed


@dataclass(frozen=True)
class ProbeContext:
    """The settings and the trainer process used for the measurements."""

    settings: WorkerConfig
    handshake: HandshakeResult
    steps: int
    trainer: TrainerProcess


async def run_measurements(context: ProbeContext, space: SearchSpace, screen: ProbeScreen) -> SearchResult:
    """Run the measurements in trainer processes, so that running out of memory does not stop the probe itself.

    Raises TaskFailed if nothing can be measured, or BaseModelMismatch, PolicyRefused or ConfigError.
    """
    settings = context.settings
    model = context.handshake.model
    model_request = ModelOrder(
        task=model.task,
        labels=model.labels,
        target_modules=model.target_modules,
        modules_to_save=model.modules_to_save,
        lora_rank=space.levels[0],
        seed=model.seed,
        trains_core=context.handshake.trains_core,
        extra_core_rank=context.handshake.extra_core_rank,
    )

    attempts: list[Attempt] = []

    async def measure(attempt: Attempt) -> DryRunDone:
        attempts.append(attempt)
        chosen = attempt.model_dump(include={"quantization", "gradient_checkpointing", "offload"})
        tried = settings.model_copy(update={"model": settings.model.model_copy(update=chosen), "log_level": "warning"})
        request = DryRun(
            tried.model_dump_json(),
            model_request,
            attempt.lora_rank,
            attempt.micro_batch,
            context.steps,
            context.handshake.lora_dropout,
            frozen_ranks=model.global_rank - attempt.lora_rank if context.handshake.gives_whole_adapter else 0,
            uses_adapter_muon=context.handshake.uses_adapter_muon,
            batch_size=space.batch_size,
            uses_replay=context.handshake.uses_replay,
            may_end_early=True,
            may_estimate=len(attempts) == 1,
        )
        screen.begun(attempt)
        try:
            done = await context.trainer.dry_run(request, screen.moved)
        except TaskFailed as error:
            if error.word != SHARED_MEMORY:
                screen.failed(attempt, str(error))
            raise CannotMeasure(error.word, str(error)) from None
        except TrainerDied as error:
            screen.failed(attempt, str(error))
            raise CannotMeasure(error.reason, str(error)) from None
        screen.measured(attempt, done)
        _check_base_model(settings, context.handshake, done.base_model_digest)
        return done

    try:
        return await propose(space, measure)
    except CannotMeasure as error:
        raise TaskFailed(error.word, str(error)) from None
    finally:
        await context.trainer.stop()


def _check_base_model(settings: WorkerConfig, handshake: HandshakeResult, digest: str) -> None:
    """Raise BaseModelMismatch or PolicyRefused, so that no further measurements use the wrong weights."""
    wanted = handshake.model.base_model_digest
    if wanted and digest != wanted:
        raise BaseModelMismatch(
            f"model.path {settings.model.path} contains the base model {digest[:12]}, but the federation "
            f"{handshake.federation} trains {wanted[:12]} ({handshake.model.base_model})"
        )
    policy.check_base_model(settings.policy, digest, "model.path")


def _save_probe(
    settings: WorkerConfig, handshake: HandshakeResult, space: SearchSpace, answer: SearchResult
) -> Probe | None:
    """Write probe.json and return its content. If nothing was measured, delete any earlier file and return None."""
    if answer.machine is None:
        (settings.state_dir / FILE_NAME).unlink(missing_ok=True)
        return None
    found = Probe(
        base_model_digest=answer.machine.base_model_digest,
        task=handshake.model.task,
        target_modules=handshake.model.target_modules,
        modules_to_save=handshake.model.modules_to_save,
        lora_dropout=handshake.lora_dropout,
        batch_size=space.batch_size,
        max_length=settings.data.max_length,
        dtype=settings.model.dtype,
        memory_batch=settings.batch_size,
        device=answer.machine.device,
        memory_bytes=answer.machine.memory_bytes,
        memory_share=usable_share(answer.machine, space.memory_share),
        trains_core=handshake.trains_core,
        uses_adapter_muon=handshake.uses_adapter_muon and not settings.personalizes_with_adamw(handshake.model.task),
        is_private=settings.policy.privacy is not None,
        measurements=answer.measurements,
        failures=answer.failures,
        proposal=answer.proposal,
    )
    write_probe(settings.state_dir, found)
    return found
