"""A leakage test on the site's own command, in a trainer of its own. It needs no coordinator, and sends nothing."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import WireDtype, encode
from raflora.common.reports.sums import LEAKAGE
from raflora.worker.agent.gpu_sharing.scheduler import DeviceScheduler
from raflora.worker.agent.personalization.context import PersonalizationContext
from raflora.worker.agent.personalization.history import TrainingHistory
from raflora.worker.agent.personalization.site_model import load_as_trained
from raflora.worker.agent.supervision.supervisor import OnProgress, TrainerProcess
from raflora.worker.config import WorkerConfig
from raflora.worker.leakage_scores import Measurements, take_measurements
from raflora.worker.split_rule import read_rule
from raflora.worker.trainer_protocol import Collect, Evaluate, Loaded


@dataclass(frozen=True)
class Export:
    """An exported adapter to test."""

    adapter: Adapter
    scaling: float
    round: int


async def measure_at_site(
    settings: WorkerConfig,
    past: TrainingHistory,
    given: Export | None,
    on_loaded: Callable[[Loaded], None],
    on_progress: OnProgress,
) -> Measurements | None:
    """Measure an export, or else the latest adapter that the site received, on the splits of its training.

    Returns None if it is unknown which records were trained on. Raises ConfigError, TaskFailed or TrainerDied.
    """
    state_dir = settings.state_dir
    if settings.trainer.script:
        raise ConfigError("a leakage test needs each record's loss, which a custom training script does not report")
    data = settings.data.model_copy(update={"packing": False})
    config = settings.model_copy(update={"data": data})
    trainer = TrainerProcess(config.policy.max_task_seconds, launch=config.launch, turns=DeviceScheduler(config))
    try:
        loaded = await load_as_trained(
            trainer, replace(past.federation.load, config_json=config.model_dump_json(), uses_replay=False), config
        )
        if read_rule(state_dir).changed_digest:
            return None
        on_loaded(loaded)
        with TemporaryDirectory(dir=state_dir) as scratch:
            file = Path(scratch, "adapter.safetensors")
            path = Path(scratch, "leakage.json")
            if given is None:
                located = PersonalizationContext(config, trainer, loaded, past).newest
            else:
                await asyncio.to_thread(file.write_bytes, encode(given.adapter, WireDtype.FLOAT32))
                located = Evaluate(
                    str(file), given.adapter.rank, given.scaling, WireDtype.FLOAT32.value, round=given.round
                )
            await trainer.collect(Collect(located, str(path), 1, LEAKAGE), on_progress)
            return take_measurements(path)
    finally:
        await trainer.stop()
