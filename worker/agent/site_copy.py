"""What every site keeps when the federation ends: the best adapter as a PEFT folder, and a page of its answers.

Both stay in the state folder. The weights are byte for byte those of the operator's export, so that one digest names
what every site has tested. A failure is only logged.
"""

import asyncio
import shlex
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import structlog

from raflora.common.errors import RafloraError
from raflora.common.lora.adapter import Adapter, effective
from raflora.common.lora.codec import encode
from raflora.common.reports import clearance
from raflora.common.reports.calibration import with_temperature
from raflora.common.reports.retention import GLOBAL_ADAPTER
from raflora.common.system.digests import digest_of_file
from raflora.common.system.durable import write_durably
from raflora.common.system.file_stamp import FileStamp
from raflora.common.tasks import CUSTOM, task_spec
from raflora.worker.adapter_files.model_record import record_in
from raflora.worker.adapter_files.peft_format import WEIGHTS_FILE
from raflora.worker.agent.context import JoinTerms, WorkerContext
from raflora.worker.agent.final_adapter import fetch_result, read_result
from raflora.worker.agent.identifier_check import check_global_adapter, log_untested
from raflora.worker.agent.identifier_results import carry_failures, clearance_of, failed_tests
from raflora.worker.agent.messages import FinalAdapter, PollResult
from raflora.worker.agent.notices import send_clearance, send_retention
from raflora.worker.agent.personalization.answer_page import write_answer_page
from raflora.worker.agent.personalization.export import GLOBAL_COPY, HOME, ExportContents, write_personalized
from raflora.worker.agent.personalization.gain import Gain
from raflora.worker.agent.personalization.history import (
    BEST,
    Federation,
    TrainingHistory,
    note_missed_rounds,
    read_history,
    record_best,
    record_result,
)
from raflora.worker.agent.personalization.local_pass.plan import SiteAdapter
from raflora.worker.agent.personalization.messages import with_state_dir
from raflora.worker.agent.personalization.resumable_run import DTYPE
from raflora.worker.agent.personalization.retention import check_retention
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.agent.personalization.site_model import may_hold_opt_outs, site_model
from raflora.worker.agent.stored_texts import deleting_outdated_reports
from raflora.worker.trainer_protocol import CheckRetention, Evaluate, Load, Loaded, RemainderFile

_OWN_ADAPTERS = {Kept.HOME: "this site's personalized adapter", Kept.ALONE: "this site's local-only adapter"}
_WHOLE = "whole-download"  # in the state folder, until the copy is written and tested
_NO_COPY = "no copy of the federation's adapter; start the worker again while the coordinator runs"

log = structlog.get_logger()


class SiteCopy:
    """The site's copy of a finished federation's adapter."""

    def __init__(self, context: WorkerContext, terms: JoinTerms, loaded: Loaded) -> None:
        self._context = context
        self._terms = terms
        self._loaded = loaded
        self._task = context.trainer.order.order.task if context.trainer.order else CUSTOM
        self._usage = ""
        self._is_rejected = False
        self._identifiers = ""
        self._retention: tuple[str, ...] = ()

    async def keep(self, polled: PollResult, opt_outs: FileStamp, *, will_personalize: bool) -> None:
        """Write the folder and the page. `opt_outs` is the stamp of the list with which the data was loaded."""
        context = self._context
        result = polled.best or polled.result
        if result is None or (load := context.trainer.order) is None:
            return
        name = f"the federation's {'best' if polled.best else 'last'} adapter"
        name += "" if result.round is None else f" (round {result.round})"
        try:
            examples = self._loaded.batched_examples or self._loaded.num_examples
            await asyncio.to_thread(note_missed_rounds, context.config, polled.result or result, examples)
            takes_long = task_spec(self._task).writes_text
            if will_personalize and takes_long and polled.result and polled.result != result:
                await self._fetch_last(polled.result)
            # In the caches, an earlier round would displace the last one, which personalization and audits read.
            download = context.config.state_dir / BEST
            is_last = result == polled.result
            log.info(f"fetching {name}")
            given = await fetch_result(context, self._terms, result, None if is_last else download)
            if is_last:  # it may have displaced the last task's adapter
                await asyncio.to_thread(record_result, context.config.state_dir, result)
            whole = await self._fetch_whole(polled.exported.whole, result, given)
            folder = await asyncio.to_thread(self._write, load, whole or given, name, polled)
            given = await asyncio.to_thread(self._as_trained, whole or given, given)
            self._usage = _usage(name, self._task, folder, polled.result_warning)
            self._is_rejected = bool(polled.result_warning)
            past = await asyncio.to_thread(read_history, context.config.state_dir)
            has_pass = past is not None and past.has_local_pass
            is_start = not is_last and (has_pass or await asyncio.to_thread(self._is_start, result, past))
            await asyncio.to_thread(record_best, context.config.state_dir, result if is_start else None)
            numbered = replace(given, round=result.round or 0)
            with deleting_outdated_reports(context.config.state_dir, context.config.data):
                self._identifiers = await check_global_adapter(context, numbered, folder, name, opt_outs)
                await self._report_clearance(folder, result.round, is_whole=whole is not None)
                if self._loaded.is_chat_model:
                    await self._check(given, folder, result.round)
                if not (has_pass and will_personalize):  # the pass comes first, and its page has all adapters
                    await write_answer_page(context, given, name, opt_outs)
            if not is_start:
                await asyncio.to_thread(shutil.rmtree, download, ignore_errors=True)
            await asyncio.to_thread(shutil.rmtree, context.config.state_dir / _WHOLE, ignore_errors=True)
        except (RafloraError, OSError) as error:
            log.warning(_NO_COPY, why=str(error))
        except Exception:
            log.exception(_NO_COPY)  # the federation succeeded, so the worker must not fail
        if task_spec(self._task).writes_text and not self._identifiers:
            self._identifiers = log_untested("the site has no copy of the federation's adapter")

    def log_usage(self, gain: Gain | None) -> None:
        """Say how to use the copy, and then the site's own adapter if personalization has kept one."""
        for line in self._usages(gain):
            say = log.warning if self._is_rejected and line == self._usage else log.info
            say(line)

    def closing_sentences(self, gain: Gain | None) -> tuple[str, ...]:
        """Return the verdict, what the copy keeps unless that is shown, what it gives away, and how to use it."""
        kept = () if gain and gain.retention else self._retention
        verdict = (with_state_dir(gain.sentence, self._context.config.state_dir),) if gain else ()
        identifiers = (self._identifiers,) if self._identifiers else ()
        return (*verdict, *kept, *identifiers, *(f"{line[0].upper()}{line[1:]}" for line in self._usages(gain)))

    def _usages(self, gain: Gain | None) -> Iterator[str]:
        if self._usage:
            yield self._usage
        if gain and gain.kept in _OWN_ADAPTERS:
            folder = self._context.config.state_dir / (HOME if self._task == CUSTOM else "")
            yield _usage(_OWN_ADAPTERS[gain.kept], self._task, folder)

    async def _fetch_whole(self, whole: FinalAdapter | None, own: FinalAdapter, given: Evaluate) -> Evaluate | None:
        """Return the adapter without the rounding of a remainder, unless the site may not have it."""
        if whole is None or whole.lora_rank <= own.lora_rank:
            return given if whole else None
        folder = self._context.config.state_dir / _WHOLE
        try:
            return await fetch_result(self._context, self._terms, whole, folder, is_whole=True)
        except RafloraError as error:
            log.warning("this site's copy only approximates the operator's export", why=str(error))
            return None

    def _as_trained(self, whole: Evaluate, own: Evaluate) -> Evaluate:
        """Return the same function as a slice with an exact remainder, for which the site's device has the memory."""
        if whole is own:
            return own
        adapter = effective(read_result(whole, self._loaded.spec)[0], scaling=whole.scaling)
        held = SiteAdapter.divided(adapter, own.lora_rank, scaling=own.scaling)
        trained, frozen = (self._context.config.state_dir.absolute() / _WHOLE / name for name in ("slice", "frozen"))
        write_durably(trained, encode(held.adapter))
        write_durably(frozen, encode(Adapter(held.remainder, {})))
        remainder = RemainderFile(str(frozen), held.rank, is_exact=True)
        return Evaluate(str(trained), own.lora_rank, own.scaling, DTYPE, remainder=remainder)

    async def _report_clearance(self, folder: Path, round_number: int | None, *, is_whole: bool) -> None:
        """Tell the operator what this site knows of the adapter. Only the exported weights can pass the audit."""
        if not self._terms.sends_clearance or round_number is None:
            return
        config = self._context.config
        digest = await asyncio.to_thread(digest_of_file, folder / WEIGHTS_FILE)
        word = await asyncio.to_thread(clearance_of, config.state_dir, digest)
        if word != clearance.LEAKAGE and await asyncio.to_thread(may_hold_opt_outs, config.state_dir, config.data):
            word = clearance.WITHDRAWN
        if word == clearance.UNTESTED or (word == clearance.CLEARED and not is_whole):
            return
        try:
            await send_clearance(self._context, round_number, word)
        except RafloraError as error:
            log.warning("the operator was not told of this site's test; start the worker again", why=str(error))

    async def _check(self, given: Evaluate, folder: Path, round_number: int | None) -> None:
        """Check what the adapter keeps, and report that if the site has offered it."""
        log.info("asking the global adapter general questions")
        retention = await check_retention(
            self._context.trainer, CheckRetention(given, has_system_message=False), folder
        )
        if retention is None:
            return
        say = log.warning if retention.has_clear_loss else log.info
        say(" ".join(retention.sentences(GLOBAL_ADAPTER)))
        self._retention = () if retention.has_clear_loss else retention.sentences(GLOBAL_ADAPTER)
        if self._terms.sends_retention and round_number is not None:
            try:
                await send_retention(self._context, round_number, retention)
            except RafloraError as error:
                log.info("the coordinator was not told of these counts", why=str(error))

    def _is_start(self, best: FinalAdapter, past: TrainingHistory | None) -> bool:
        """Return whether the site's model was made from this adapter, or is still to be made."""
        model = site_model(self._context.config.state_dir)
        if model and model.sources:
            return best.adapter.digest.startswith(model.sources.global_adapter)
        return past is not None and (past.newest is None or not past.is_of_own_code)

    async def _fetch_last(self, last: FinalAdapter) -> None:
        """Cache the adapter for personalization, since the coordinator may stop while the page is written."""
        await fetch_result(self._context, self._terms, last)
        await asyncio.to_thread(record_result, self._context.config.state_dir, last)

    def _write(self, load: Load, given: Evaluate, name: str, polled: PollResult) -> Path:
        terms = self._terms
        sentence = f"A copy of {name}, as this site received it."
        contents = replace(
            ExportContents.read(given, Kept.TOGETHER, sentence, self._loaded, self._context.config),
            round=result.round if (result := polled.best or polled.result) else None,
            last_round=polled.result.round if polled.result else None,
            adapter_digest=polled.exported.digest,
        )
        calibrated = with_temperature(contents.adapter, len(load.order.labels), polled.exported.temperature)
        contents = replace(contents, adapter=calibrated)
        federation = Federation(load, terms.manifest_digest, terms.wire_dtype.value, terms.global_rank)
        past = read_history(self._context.config.state_dir) or TrainingHistory(federation)  # an evaluator has none
        folder = _claim_folder(self._context.config.state_dir, terms.manifest_digest)
        if (earlier := record_in(folder)) and earlier.round == contents.round and past.plans:
            # The settings or the base model's folder may have changed since this adapter was trained.
            contents = replace(contents, preprocessing=earlier.preprocessing or self._loaded.preprocessing)
            contents = replace(contents, prompting=earlier) if earlier.answer_ends else contents
        if earlier and earlier.round == contents.round:
            _keep_failures(folder, contents, past)
        write_personalized(folder, contents, past)
        return folder


def _keep_failures(folder: Path, contents: ExportContents, past: TrainingHistory) -> None:
    """Pass the copy's failed tests on to the bytes that will replace it, first, so that no crash can lose them."""
    state_dir = folder.parent
    weights = folder / WEIGHTS_FILE
    if weights.is_file() and failed_tests(state_dir, old := digest_of_file(weights)):
        trial = state_dir / _WHOLE / GLOBAL_COPY
        write_personalized(trial, contents, past)
        if (new := digest_of_file(trial / WEIGHTS_FILE)) != old:
            carry_failures(state_dir, old=old, new=new)


def _claim_folder(state_dir: Path, manifest_digest: str) -> Path:
    """Return the first of `adapter`, `adapter-2`, ... that is empty or marked as this federation's, and mark it."""
    marker = f".copy-of-{manifest_digest[:12]}"
    folder = state_dir / GLOBAL_COPY
    number = 1
    while not (folder / marker).exists() and (folder.is_file() or any(folder.glob("*"))):
        log.warning("left unchanged, because it is not the copy of this federation's adapter", path=str(folder))
        number += 1
        folder = state_dir / f"{GLOBAL_COPY}-{number}"
    folder.mkdir(exist_ok=True)
    (folder / marker).touch()
    return folder


def _usage(name: str, task: str, folder: Path, warning: str = "") -> str:
    where = shlex.quote(str(folder))
    if warning:
        return f"do not use {name} yet: {warning}. It is in {where}"
    if task_spec(task).is_language_model:
        return f"to chat with {name}, run `raflora chat {where}`"
    if task == CUSTOM:
        return f"to use {name}, load {where} with PEFT"
    return f"to use {name}, run `raflora predict {where} FILE`"
