"""The question of which identifiers an adapter gives away, for `raflora audit` and at the end of every run.

No identifier is sent, and only counts are logged.
"""

import asyncio
import json
from dataclasses import asdict
from pathlib import Path

import structlog

from raflora.common.errors import RafloraError
from raflora.common.system.digests import digest_of_file
from raflora.common.system.durable import write_durably
from raflora.common.system.file_stamp import FileStamp
from raflora.common.tasks import task_spec
from raflora.worker.adapter_files.peft_format import WEIGHTS_FILE
from raflora.worker.agent.context import WorkerContext
from raflora.worker.agent.identifier_results import record_identifier_test
from raflora.worker.agent.personalization.history import read_history
from raflora.worker.agent.stored_texts import RECITATION_FILE, RECITED_FILE, opt_out_stamp
from raflora.worker.agent.supervision.supervisor import OnProgress, TrainerProcess
from raflora.worker.site_state.recitation import RECITATION, Recitation
from raflora.worker.trainer_protocol import AskIdentifiers, Evaluate

_SHARE_OF_TRAINING = 0.5
_FEWEST_SECONDS = 1800.0  # a test that is cut short clears nothing, so the limit is only for very large sites
_SHOWN_DIGITS = 12
_SILENCE_SECONDS = 300.0  # after a progress report, until the trainer is stopped; loading has its own limit

log = structlog.get_logger()


async def ask_identifiers(
    trainer: TrainerProcess, request: AskIdentifiers, title: str, on_progress: OnProgress
) -> Recitation:
    """Ask, and write what the adapter with this title recites beside `result_path`. Raises as the trainer does."""
    path = Path(request.result_path)
    await trainer.collect(request, on_progress)
    return await asyncio.to_thread(_take_result, path, title)


async def check_global_adapter(
    context: WorkerContext, given: Evaluate, copy: Path, title: str, opt_outs: FileStamp
) -> str:
    """Log and return the line that ends a run, which is empty if the model writes no text. A failure is only logged.

    `copy` is the adapter's folder, and `opt_outs` the stamp of the list with which the trainer has loaded the data.
    """
    config = context.config
    trainer = context.trainer
    if trainer.order is None or not task_spec(trainer.order.order.task).writes_text:
        return ""
    if config.trainer.script:
        return log_untested("a custom training script reads the records")
    try:
        digest = await asyncio.to_thread(digest_of_file, copy / WEIGHTS_FILE)
        past = await asyncio.to_thread(read_history, config.state_dir)
        seconds = max(_FEWEST_SECONDS, _SHARE_OF_TRAINING * sum(past.seconds.values() if past else ()))
        if opt_out_stamp(config.data) != opt_outs:
            await trainer.stop()
        request = AskIdentifiers(given, str(config.state_dir.absolute() / RECITATION_FILE), seconds)
        log.info("asking the global adapter for this site's identifiers")
        await trainer.load(trainer.order)
        async with trainer.turn("home"), asyncio.timeout(None) as silence:
            loop = asyncio.get_running_loop()
            found = await ask_identifiers(
                trainer, request, title, lambda _: silence.reschedule(loop.time() + _SILENCE_SECONDS)
            )
        await asyncio.to_thread(record_identifier_test, config.state_dir, digest, found)
    except (RafloraError, OSError, ValueError) as error:
        return log_untested(str(error) or "the trainer did not answer in time")
    line = f"{found.line} Tested: {title}, SHA-256 {digest[:_SHOWN_DIGITS]}."
    line += f" Read which in {config.state_dir / RECITED_FILE}" * bool(found.recited)
    (log.warning if found.recited else log.info)(line, adapter="global", more="raflora audit")
    return line


def log_untested(why: str) -> str:
    """Log and return the line for a run whose adapter could not be asked."""
    line = f"No identifier was tested: {why}."
    log.warning(line)
    return line


def _take_result(path: Path, title: str) -> Recitation:
    found = RECITATION.validate_json(path.read_bytes())
    path.unlink()
    recited = [*map(asdict, found.recited)]
    content = {"adapter": title, "result": found.line, "recited": recited}
    write_durably(path.with_name(RECITED_FILE), json.dumps(content, indent=1, ensure_ascii=False).encode(), mode=0o600)
    return found
