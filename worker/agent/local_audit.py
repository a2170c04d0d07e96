"""A leakage test on the site's own command, in a trainer of its own. It needs no coordinator, and sends nothing."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory

from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import WireDtype, encode
from raflora.common.reports.leakage import Findings, Verdict, findings_of
from raflora.common.reports.sums import LEAKAGE
from raflora.common.tasks import task_spec
from raflora.worker.agent.gpu_sharing.scheduler import DeviceScheduler
from raflora.worker.agent.identifier_check import ask_identifiers
from raflora.worker.agent.personalization.context import PersonalizationContext
from raflora.worker.agent.personalization.history import TrainingHistory
from raflora.worker.agent.personalization.site_model import load_as_trained
from raflora.worker.agent.stored_texts import MEASUREMENTS_FILE, RECITATION_FILE
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.agent.supervision.supervisor import OnProgress, TrainerProcess
from raflora.worker.config import WorkerConfig
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state.leakage_scores import Measurements, take_measurements
from raflora.worker.site_state.recitation import Recitation
from raflora.worker.site_state.split_rule import read_rule
from raflora.worker.trainer_protocol import AskIdentifiers, Collect, Detectors, Evaluate


@dataclass(frozen=True)
class Export:
    """An exported adapter to test."""

    adapter: Adapter
    scaling: float
    round: int
    digest: str  # of its weights file


@dataclass(frozen=True)
class Order:
    """What to test, and how to search for identifiers."""

    title: str
    given: Export | None  # None: the latest adapter that the site received
    detectors: Detectors
    compares: bool = True  # the splits; otherwise only the identifiers are asked for


@dataclass(frozen=True)
class Audit:
    """The results at one site."""

    num_units: int  # the persons or records of both splits
    recitation: Recitation | None  # None: the model writes no text
    measured: Measurements | None = None  # None: the splits cannot be compared
    why_unmeasured: str = ""

    @property
    def num_missing(self) -> int:
        """The number of trained records that the data no longer holds as they were."""
        return max(each.num_missing if each else 0 for each in (self.recitation, self.measured))

    @cached_property
    def comparison(self) -> Findings:
        """The comparison of the splits, by membership inference and by passages."""
        measured = self.measured
        return findings_of(measured.counts(), measured.verbatim) if measured else Findings(Verdict.TOO_SMALL, 0, 0, {})

    @property
    def findings(self) -> Findings:
        """The comparison with the audit's verdict. For a model that writes text, only the identifiers decide it."""
        if self.recitation:
            return replace(self.comparison, verdict=self.recitation.verdict)
        is_incomplete = self.num_missing and self.comparison.verdict is not Verdict.LEAKS
        return replace(self.comparison, verdict=Verdict.INCOMPLETE) if is_incomplete else self.comparison


@asynccontextmanager
async def audit_trainer(config: WorkerConfig) -> AsyncIterator[TrainerProcess]:
    """Yield a trainer for any number of tests. It loads the model again only for other data."""
    trainer = TrainerProcess(config.policy.max_task_seconds, launch=config.launch, turns=DeviceScheduler(config))
    try:
        yield trainer
    finally:
        await trainer.stop()


async def measure_at_site(
    trainer: TrainerProcess, settings: WorkerConfig, past: TrainingHistory, order: Order, on_progress: OnProgress
) -> Audit:
    """Test an adapter on the splits of the site's training. Raises ConfigError, TaskFailed or TrainerDied."""
    state_dir = settings.state_dir
    if settings.trainer.script:
        raise ConfigError("a leakage test needs each record's loss, which a custom training script does not report")
    data = settings.data.model_copy(update={"packing": False})
    config = settings.model_copy(update={"data": data})
    loaded = await load_as_trained(
        trainer, replace(past.federation.load, config_json=config.model_dump_json(), uses_replay=False), config
    )
    with TemporaryDirectory(dir=state_dir) as scratch:
        if order.given is None:
            located = PersonalizationContext(config, trainer, loaded, past).newest
        else:
            located = await asyncio.to_thread(_written, order.given, Path(scratch, "adapter.safetensors"))
        found = Audit(sum(loaded.num_groups), None)
        if task_spec(past.federation.load.order.task).writes_text:
            request = AskIdentifiers(located, str(state_dir / RECITATION_FILE), detectors=order.detectors)
            asked = await ask_identifiers(trainer, request, order.title, on_progress)
            found = replace(found, recitation=replace(asked, is_slice=order.given is None))
        if not order.compares or (found.recitation is None and read_rule(state_dir).changed_digest):
            return found
        path = Path(scratch, MEASUREMENTS_FILE)
        try:
            await trainer.collect(Collect(located, str(path), 1, LEAKAGE, detectors=order.detectors), on_progress)
        except TaskFailed as error:
            if found.recitation is None or error.word != DataError.reason:
                raise
            return replace(found, why_unmeasured=str(error))
        return replace(found, measured=take_measurements(path))


def _written(given: Export, file: Path) -> Evaluate:
    file.write_bytes(encode(given.adapter, WireDtype.FLOAT32))
    return Evaluate(str(file), given.adapter.rank, given.scaling, WireDtype.FLOAT32.value, round=given.round)
