"""The retention check of a finished adapter, which is added to its folder. A failure is only logged."""

import asyncio
from dataclasses import replace
from pathlib import Path

import structlog

from raflora.common.errors import RafloraError
from raflora.common.reports.retention import Retention
from raflora.common.system.durable import write_durably
from raflora.worker.agent.personalization.export import CARD
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.model_record import record_in, write_origin
from raflora.worker.trainer_protocol import CheckRetention

log = structlog.get_logger()


async def check_retention(trainer: TrainerProcess, request: CheckRetention, folder: Path) -> Retention | None:
    """Check the chat model that has just been exported to this folder."""
    try:
        async with trainer.turn("home"):
            found = (await trainer.evaluate(request, lambda _: None)).retention
    except RafloraError as error:
        log.warning("what the model has forgotten is not known", why=str(error))
        return None
    if found is not None:
        await asyncio.to_thread(_add_to_folder, folder, found)
    return found


def _add_to_folder(folder: Path, retention: Retention) -> None:
    if record := record_in(folder):
        write_origin(folder, replace(record, retention=retention))
    section = "\n" + "\n\n".join(retention.sentences("This adapter")) + "\n"
    write_durably(folder / CARD, (folder / CARD).read_bytes() + section.encode())
