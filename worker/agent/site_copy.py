"""What every site keeps when the federation ends: the best adapter as a PEFT folder, and a page of its answers.

Both stay in the state folder. A failure is only logged.
"""

import asyncio
import shlex
from pathlib import Path
from tempfile import TemporaryDirectory

import structlog

from raflora.common.errors import RafloraError
from raflora.common.system.file_stamp import FileStamp
from raflora.common.tasks import CUSTOM, task_spec
from raflora.worker.agent.answer_page import wants_answer_page, write_answer_page
from raflora.worker.agent.context import JoinTerms, WorkerContext
from raflora.worker.agent.final_adapter import FETCH_SECONDS, fetch_result, read_result
from raflora.worker.agent.messages import FinalAdapter, PollResult
from raflora.worker.agent.personalization.export import ExportContents, with_remainder, write_personalized
from raflora.worker.agent.personalization.history import Federation, TrainingHistory, read_history, record_result
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.trainer_protocol import Evaluate, Load, Loaded

FOLDER = "adapter"  # in the state folder
_NO_COPY = "no copy of the federation's adapter; start the worker again while the coordinator runs"

log = structlog.get_logger()


class SiteCopy:
    """The site's copy of a finished federation's adapter."""

    def __init__(self, context: WorkerContext, terms: JoinTerms, loaded: Loaded) -> None:
        self._context = context
        self._terms = terms
        self._loaded = loaded
        self._folder = context.config.state_dir / FOLDER
        self._usage = ""

    async def keep(self, polled: PollResult, opt_outs: FileStamp, *, will_personalize: bool) -> None:
        """Write the folder and the page. `opt_outs` is the stamp of the list with which the data was loaded."""
        context = self._context
        result = polled.best or polled.result
        if result is None or (load := context.trainer.order) is None:
            return
        name = f"the federation's {'best' if polled.best else 'last'} adapter"
        name += "" if result.round is None else f" (round {result.round})"
        try:
            if will_personalize and wants_answer_page(context) and polled.result and polled.result != result:
                await self._fetch_last(polled.result)
            # In the caches, an earlier round would displace the last one, which personalization and audits read.
            with TemporaryDirectory(dir=context.config.state_dir) as scratch:
                folder = None if result == polled.result else Path(scratch)
                async with asyncio.timeout(FETCH_SECONDS):
                    given = await fetch_result(context, self._terms, result, folder)
                if folder is None:  # it may have displaced the last task's adapter
                    await asyncio.to_thread(record_result, context.config.state_dir, result)
                await asyncio.to_thread(self._write, load, given, name, result.round, is_best=bool(polled.best))
                self._usage = _usage(name, load.order.task, self._folder)
                await write_answer_page(context, given, name, opt_outs)
        except (RafloraError, OSError) as error:
            log.warning(_NO_COPY, why=str(error) or "the coordinator did not hand it out")
        except Exception:
            log.exception(_NO_COPY)  # the federation succeeded, so the worker must not fail

    def log_usage(self) -> None:
        """Say how to use the copy, if there is one."""
        if self._usage:
            log.info(self._usage)

    async def _fetch_last(self, last: FinalAdapter) -> None:
        """Cache the adapter for personalization, since the coordinator may stop while the page is written."""
        async with asyncio.timeout(FETCH_SECONDS):
            await fetch_result(self._context, self._terms, last)
        await asyncio.to_thread(record_result, self._context.config.state_dir, last)

    def _write(self, load: Load, given: Evaluate, name: str, number: int | None, *, is_best: bool) -> None:
        terms = self._terms
        loaded = self._loaded
        contents = ExportContents(
            adapter=with_remainder(*read_result(given, terms.spec), scaling=given.scaling),
            scaling=given.scaling,
            kept=Kept.TOGETHER,
            base_model=loaded.base_model or self._context.config.model.path,
            base_model_digest=loaded.base_model_digest,
            sentence=f"A copy of {name}, as this site received it.",
            preprocessing=loaded.preprocessing,
            title="Global adapter",
            round=number,
            is_copy_of_best=is_best,
        )
        federation = Federation(load, terms.manifest_digest, terms.wire_dtype.value, terms.global_rank)
        past = read_history(self._context.config.state_dir) or TrainingHistory(federation)  # an evaluator has none
        write_personalized(self._folder, contents, past)


def _usage(name: str, task: str, folder: Path) -> str:
    where = shlex.quote(str(folder))
    if task_spec(task).is_language_model:
        return f"to chat with {name}, run `raflora chat {where}`"
    if task == CUSTOM:
        return f"to use {name}, load {where} with PEFT"
    return f"to use {name}, run `raflora predict {where} FILE`"
