"""The rehearsal of `raflora plan --data`: a site's work on a few of its records, timed on this machine.

It uses the worker's own trainer in a temporary state folder. It contacts no coordinator, and keeps nothing.
"""

import sys
import time
from collections.abc import Sequence
from contextlib import redirect_stdout
from dataclasses import replace
from pathlib import Path

from raflora.cli.joining.data_findings import trial_site
from raflora.cli.planning.census import profile_of
from raflora.cli.planning.probe import ProbeOptions, measure_machine
from raflora.cli.planning.probe_federation import handshake_of
from raflora.cli.planning.whole_time import Timings
from raflora.cli.support.errors import Failed
from raflora.common.lora.adapter import Adapter, AdapterSpec
from raflora.common.lora.codec import encode
from raflora.common.lora.core_matrix import from_lora
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.tasks import task_spec
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.manifest import Manifest
from raflora.worker.agent.messages import HandshakeResult
from raflora.worker.agent.personalization.local_pass.plan import untrained
from raflora.worker.agent.personalization.resumable_run import DTYPE
from raflora.worker.agent.profiling.measurement import Probe, apply_probe
from raflora.worker.agent.supervision.process import TaskFailed, TrainerDied
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import WorkerConfig
from raflora.worker.distributed.options import LaunchOptions
from raflora.worker.trainer_protocol import (
    CheckRetention,
    Evaluate,
    EvaluationPlan,
    Load,
    Loaded,
    RemainderFile,
    ScoreAnswers,
    Train,
)

_SAMPLE = 16  # test records
_TRAINING_SECONDS = 10.0
_MIN_STEPS = 2
_MAX_STEPS = 32


async def rehearse(config: CoordinatorConfig, site_settings: Sequence[str]) -> Timings:
    """Time a site with these KEY=VALUE settings in this federation. Raises ConfigError or Failed."""
    handshake = handshake_of(config)
    began = time.monotonic()
    try:
        with redirect_stdout(sys.stderr):  # joining prints what it finds, but standard output is the plan's
            async with trial_site(handshake, site_settings) as site:
                probe = (await measure_machine(site, LaunchOptions(), handshake, ProbeOptions())).probe
                if probe is None or probe.proposal is None:
                    raise Failed(
                        "--data: no rank fits this machine; choose a smaller model (`raflora docs gpu-memory`)"
                    )
                return await _Rehearsal(config, handshake, apply_probe(site, handshake).config).run(probe, began)
    except (TaskFailed, TrainerDied) as error:
        raise Failed(f"--data: the trainer failed: {error}") from None


class _Rehearsal:
    """The requests that a worker would send to its trainer, each once and on few records."""

    def __init__(self, config: CoordinatorConfig, handshake: HandshakeResult, site: WorkerConfig) -> None:
        self._config = config
        self._handshake = handshake
        self._site = site.model_copy(update={"log_level": "error"})
        self._rank = site.rank_in(handshake.model.global_rank)
        self._trainer = TrainerProcess(site.policy.max_task_seconds)

    async def run(self, probe: Probe, began: float) -> Timings:
        """Load the model and the data, and time each kind of work. Joining `began` at this time."""
        print("Timing a few steps and answers on your records ...", file=sys.stderr)
        order = self._handshake.order_for(self._rank)
        load = Load(self._site.model_dump_json(), order, uses_replay=self._handshake.uses_replay)
        try:
            loaded = await self._trainer.load(load)
            return await self._timings(loaded, probe, time.monotonic() - began)
        finally:
            await self._trainer.stop()

    async def _timings(self, loaded: Loaded, probe: Probe, joining_seconds: float) -> Timings:
        spec = loaded.spec
        given = self._untrained(spec)
        plan = Manifest.of(self._config, spec, loaded.base_model_digest).plan(1, "")
        speed = min(plan.batch_size, loaded.num_examples) / await self._step_seconds(given, plan)
        profile = replace(profile_of(probe, self._rank), num_examples=loaded.num_examples, examples_per_second=speed)
        sample = min(_SAMPLE, loaded.num_test_examples)
        evaluation = await self._seconds_of(given) / sample if sample else 0.0
        timings = Timings(profile, loaded.num_test_examples, joining_seconds, evaluation)
        if sample and task_spec(self._config.model.task).writes_answers:
            both_models = await self._seconds_of(ScoreAnswers(given))
            timings = replace(timings, answer_seconds=both_models / 2 / sample)
        if loaded.is_chat_model:
            retention = await self._seconds_of(CheckRetention(given, has_system_message=False))
            timings = replace(timings, retention_seconds=retention)
        return replace(timings, compared_prompts=self._site.compared_prompts)

    def _untrained(self, spec: AdapterSpec) -> Evaluate:
        """Write the site's slice of an initial adapter, and return its location."""
        global_rank = self._handshake.model.global_rank
        trains_core = self._handshake.trains_core
        start = untrained(spec, rank=self._rank, global_rank=global_rank)
        own = self._write("slice", from_lora(start.adapter, spec) if trains_core else start.adapter)
        plan = EvaluationPlan(max_examples=_SAMPLE, max_new_tokens=self._config.evaluation.max_new_tokens)
        given = Evaluate(own, self._rank, 1.0, DTYPE, plan, trains_core=trains_core)
        if not (start.remainder and self._handshake.gives_whole_adapter):
            return given
        frozen = self._write("remainder", Adapter(start.remainder, {}))
        return replace(given, remainder=RemainderFile(frozen, global_rank, is_exact=True))

    def _write(self, name: str, adapter: Adapter) -> str:
        path = self._site.state_dir / f"{name}.safetensors"
        path.write_bytes(encode(adapter))
        return str(path)

    async def _step_seconds(self, given: Evaluate, plan: TrainingPlan) -> float:
        """The first step is slow, so it only decides how many are timed."""
        first = await self._seconds_of(self._training(given, plan, 1))
        steps = min(_MAX_STEPS, max(_MIN_STEPS, int(_TRAINING_SECONDS / first)))
        return await self._seconds_of(self._training(given, plan, steps)) / steps

    def _training(self, given: Evaluate, plan: TrainingPlan, steps: int) -> Train:
        return Train(
            slice_path=given.slice_path,
            update_path=str(Path(given.slice_path).with_stem("update")),
            lora_rank=given.lora_rank,
            scaling=given.scaling,
            wire_dtype=given.wire_dtype,
            plan=replace(plan, local_steps=steps, local_epochs=0.0, warmup_steps=0),
            remainder=given.remainder,
            trains_core=given.trains_core,
            extra_core_rank=self._handshake.extra_core_rank,
        )

    async def _seconds_of(self, request: Train | Evaluate | ScoreAnswers | CheckRetention) -> float:
        began = time.monotonic()
        if isinstance(request, Train):
            await self._trainer.train(request, lambda _: None)
        else:
            await self._trainer.evaluate(request, lambda _: None)
        return time.monotonic() - began
