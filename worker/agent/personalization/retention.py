"""The retention check of a finished adapter, which is added to its folder. A failure is only logged."""

import asyncio
import filecmp
from dataclasses import replace
from pathlib import Path

import structlog

from raflora.common.errors import RafloraError
from raflora.common.reports.retention import Retention
from raflora.common.system.durable import write_durably
from raflora.worker.adapter_files.model_record import record_in, write_origin
from raflora.worker.adapter_files.peft_format import WEIGHTS_FILE
from raflora.worker.agent.personalization.export import CARD
from raflora.worker.agent.supervision.supervisor import TrainerProcess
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


def reuse_retention(copy: Path, folder: Path) -> Retention | None:
    """Give a folder the result of the global adapter's copy, if it has the same weights and no prompt of its own.

    A second check could differ by rounding alone.
    """
    checked = record_in(copy)
    own = record_in(folder)
    if not (checked and checked.retention and own and own.asked and not own.asked.parts):
        return None
    weights = copy / WEIGHTS_FILE
    if not (weights.is_file() and filecmp.cmp(weights, folder / WEIGHTS_FILE, shallow=False)):
        return None
    _add_to_folder(folder, checked.retention)
    return checked.retention


def _add_to_folder(folder: Path, retention: Retention) -> None:
    if record := record_in(folder):
        write_origin(folder, replace(record, retention=retention))
    section = "\n" + "\n\n".join(retention.sentences("This adapter")) + "\n"
    write_durably(folder / CARD, (folder / CARD).read_bytes() + section.encode())
