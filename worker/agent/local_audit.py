"""A leakage test on the site's own command, in a trainer of its own. It needs no coordinator, and sends nothing."""

import asyncio
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import WireDtype, encode
from raflora.common.reports.sums import LEAKAGE
from raflora.worker.agent.gpu_sharing.scheduler import DeviceScheduler
from raflora.worker.agent.personalization.context import PersonalizationContext
from raflora.worker.agent.personalization.history import TrainingHistory
from raflora.worker.agent.supervision.supervisor import OnProgress, TrainerProcess
from raflora.worker.leakage_scores import Measurements, take_measurements
from raflora.worker.trainer_protocol import Collect, Evaluate


async def measure_at_site(
    state_dir: Path, past: TrainingHistory, given: tuple[Adapter, float] | None, on_progress: OnProgress
) -> Measurements:
    """Measure an adapter with its scaling, or else the latest that the site received, on the splits of its training.

    Raises ConfigError, TaskFailed or TrainerDied.
    """
    settings = past.settings
    if settings.trainer.script:
        raise ConfigError("a leakage test needs each record's loss, which a custom training script does not report")
    data = settings.data.model_copy(update={"packing": False})
    config = settings.model_copy(update={"state_dir": state_dir, "data": data})
    trainer = TrainerProcess(config.policy.max_task_seconds, launch=config.launch, turns=DeviceScheduler(config))
    try:
        loaded = await trainer.load(replace(past.federation.load, config_json=config.model_dump_json()))
        with TemporaryDirectory(dir=state_dir) as scratch:
            file = Path(scratch, "adapter.safetensors")
            path = Path(scratch, "leakage.json")
            if given is None:
                located = PersonalizationContext(config, trainer, loaded, past).newest
            else:
                await asyncio.to_thread(file.write_bytes, encode(given[0], WireDtype.FLOAT32))
                located = Evaluate(str(file), given[0].rank, given[1], WireDtype.FLOAT32.value)
            await trainer.collect(Collect(located, str(path), 1, LEAKAGE), on_progress)
            return take_measurements(path)
    finally:
        await trainer.stop()
