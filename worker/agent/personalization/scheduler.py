"""The agent's scheduling of personalization: when it runs, and where its result is reported.

Personalization never delays a round: an incoming task stops it at the next step. It never fails a federation either:
its errors are only logged.
"""

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import structlog

from raflora.common.errors import RafloraError
from raflora.common.system.background import in_background
from raflora.common.system.file_stamp import NO_FILE, FileStamp
from raflora.common.telemetry.metric_names import CUSTOM_SCORE
from raflora.worker.agent.context import JoinTerms, WorkerContext
from raflora.worker.agent.final_adapter import fetch_result
from raflora.worker.agent.gpu_sharing.scheduler import POLL_SECONDS
from raflora.worker.agent.messages import FinalAdapter, PollResult
from raflora.worker.agent.notices import send_gain
from raflora.worker.agent.personalization import history
from raflora.worker.agent.personalization.context import PersonalizationContext
from raflora.worker.agent.personalization.data_digest import DataDigests, digests_of
from raflora.worker.agent.personalization.export import HOME
from raflora.worker.agent.personalization.gain import BASE, Gain, retention_warning, table_lines
from raflora.worker.agent.personalization.messages import ASK_LATER, CUSTOM_SCRIPT_HINT, with_state_dir
from raflora.worker.agent.personalization.pipeline import personalize_adapter
from raflora.worker.agent.personalization.selection import FEW_RECORDS, MIN_CLEAR_VALUES
from raflora.worker.agent.privacy.disclosure import reported_metrics
from raflora.worker.agent.stored_texts import delete_outdated_reports, opt_out_stamp
from raflora.worker.agent.supervision.custom_script import JoinedScript
from raflora.worker.trainer_protocol import Evaluate, Loaded

_ROUNDOFF = 1e-9  # by which a mean of scores may miss 0 or 1
_QUIET_SECONDS = 2.0  # time without a task after which the GPU counts as idle

log = structlog.get_logger()


def gain_fractions(gain: Gain) -> dict[str, float]:
    """Return the gain as the fractions that a coordinator accepts, or nothing if a score, such as R², is not one."""
    scores = {"alone": gain.alone, "together": gain.together, "home": gain.home}
    if not all(-_ROUNDOFF <= score <= 1 + _ROUNDOFF for score in scores.values()):
        return {}
    return {name: min(1.0, max(0.0, value)) for name, value in {**scores, "give_or_take": gain.give_or_take}.items()}


def _rest_of_table(gain: Gain) -> dict[str, float]:
    """Return a language model's further figures, by their names in ReportGainRequest.further."""
    if gain.loss_give_or_take is None:
        return {}
    losses = {f"{each.model}_loss": each.loss for each in gain.models}
    base = next(each.score for each in gain.models if each.model == BASE)
    return {BASE: base, **losses, "loss_give_or_take": gain.loss_give_or_take}


class PersonalizationScheduler:
    """The personalization scheduler of one site in one federation."""

    def __init__(self, context: WorkerContext) -> None:
        self._worker = context
        self._loaded: Loaded | None = None
        self._terms: JoinTerms | None = None
        self._digests = DataDigests()
        self._opt_outs = NO_FILE  # the stamp of the list with which the trainer has loaded the data
        self.final_gain: Gain | None = None  # set by `conclude`
        self._uses_idle_time = False
        self._idle_task: asyncio.Task[None] | None = None
        config = self._worker.config
        self.is_wanted = config.home != "off" and not config.evaluator
        self._is_custom_script = bool(config.trainer.script)
        self._starts_script = self._is_custom_script and not isinstance(self._worker.trainer, JoinedScript)

    async def joined(self, terms: JoinTerms, loaded: Loaded, opt_outs: FileStamp = NO_FILE) -> None:
        """Record the federation that the site has joined, so that personalization can also be requested later."""
        order = self._worker.trainer.order
        if self._worker.config.evaluator or order is None:
            return
        federation = history.Federation(
            load=order,
            manifest_digest=terms.manifest_digest,
            wire_dtype=terms.wire_dtype.value,
            global_rank=terms.global_rank,
            starts_script=self._starts_script,
            is_warm=terms.is_warm,
            findings=terms.initial_findings,
        )
        await asyncio.to_thread(history.begin, self._worker.config.state_dir, federation)
        if not self.is_wanted:
            return
        self._digests = await asyncio.to_thread(digests_of, self._worker.config.data)
        self._loaded = loaded
        self._opt_outs = opt_outs
        self._terms = terms
        mode = self._worker.config.home
        # A process group loses its unfinished steps when it is stopped.
        is_fit = loaded.device != "cpu" and not self._worker.config.launch.is_group
        # A custom training loop may be slow to notice that a round has started.
        self._uses_idle_time = not self._is_custom_script and (mode == "meanwhile" or (mode == "auto" and is_fit))
        self._uses_idle_time &= self._worker.config.asks_for_comparison and loaded.num_test_examples > FEW_RECORDS

    async def meanwhile(self, poll: Coroutine[Any, Any, PollResult]) -> PollResult:
        """Await the poll. Until a poll returns a task, the idle GPU trains the local-only baseline."""
        if self._idle_task is None or self._idle_task.done():
            self._idle_task = asyncio.create_task(self._use_idle_time())
        is_idle = False
        try:
            polled = await poll
            is_idle = not (polled.tasks or polled.is_finished)
            return polled
        finally:
            if not is_idle:
                await self.rest()

    async def rest(self) -> None:
        """Stop background training, which frees the trainer."""
        if self._idle_task is not None:
            self._idle_task.cancel()
            await asyncio.gather(self._idle_task, return_exceptions=True)

    async def conclude(self, result: FinalAdapter | None) -> None:
        """Personalize the federation's final adapter and report the site's gain."""
        if self._loaded is None or self._terms is None or result is None:
            return
        try:
            # A custom script must opt in to the extra rounds.
            if self._is_custom_script and self._worker.config.home == "auto":
                log.info(ASK_LATER if self._starts_script else CUSTOM_SCRIPT_HINT)
                await asyncio.to_thread(history.record_result, self._worker.config.state_dir, result)
                return
            context = await self._context(self._loaded)
            if context is None:
                return
            handed = await fetch_result(self._worker, self._terms, result)
            await asyncio.to_thread(history.record_result, self._worker.config.state_dir, result)
            gain = await self._personalize(context, context.start if context.past.best else handed)
            for line in table_lines(gain):
                log.info(line)
            for line in retention_warning(gain):
                log.warning(line)
            _log_gain(gain, self._worker.config.state_dir)
            self.final_gain = gain
            await self._report_gain(gain)
        except RafloraError as error:
            log.warning("no adapter of this site's own", why=str(error))
        except Exception:
            log.exception("no adapter of this site's own")  # the federation succeeded, so the worker must not fail
        finally:
            history.answer(self._worker.config.state_dir)

    async def _personalize(self, context: PersonalizationContext, start: Evaluate) -> Gain:
        """Personalize, and again if a person has opted out meanwhile."""
        while True:
            try:
                gain = await personalize_adapter(context, start)
            finally:
                if is_outdated := self._has_new_opt_outs():
                    delete_outdated_reports(context.config.state_dir)
            if not is_outdated:
                return gain
            context = await self._context(context.loaded) or context

    async def _report_gain(self, gain: Gain) -> None:
        """Report the gain to the coordinator if the policy allows it."""
        policy = self._worker.config.policy
        shares = reported_metrics(policy, gain_fractions(gain) | _rest_of_table(gain))
        if not (policy.may_send_gain and shares and gain.num_records):
            return
        if gain.num_records < (fewest := max(MIN_CLEAR_VALUES, policy.min_examples)):
            log.info("the comparison is not sent, because it has too few test records", fewest=fewest)
            return
        # Without a custom script, only some stored results have no metric.
        metric = gain.metric or (CUSTOM_SCORE if self._is_custom_script else "")
        try:
            await send_gain(self._worker, shares, gain.kept.value, metric)
        except RafloraError as error:
            log.info("the coordinator was not told of it", why=str(error))

    async def _use_idle_time(self) -> None:
        """Use idle time: personalize if a request is pending, otherwise advance the local-only baseline."""
        state_dir = self._worker.config.state_dir
        is_asked = history.is_asked(state_dir)
        if self._loaded is None and is_asked:
            log.warning("no adapter of this site's own", why="this worker's settings ask for none")
            history.answer(state_dir)
        if self._loaded is None or self._is_custom_script or not (is_asked or self._uses_idle_time):
            return
        await self._worker.clock.sleep(0.0 if is_asked else _QUIET_SECONDS)
        try:
            context = await self._context(self._loaded)
            if context is not None and is_asked:
                await self._while_free(self._serve_request(context))
            elif context is not None and context.past.newest is not None and not context.past.has_local_pass:
                newest = context.past.newest
                baseline = context.train_alone(newest.lora_rank, newest.scaling)
                await self._while_free(baseline, until=lambda: history.is_asked(state_dir))
        except Exception as error:  # no error here may interrupt the federation's rounds
            log.warning("nothing more is trained for this site alone until the federation is over", why=str(error))
            self._uses_idle_time = False
            history.answer(state_dir)

    async def _serve_request(self, context: PersonalizationContext) -> None:
        gain = await personalize_adapter(context, context.start)
        _log_gain(gain, self._worker.config.state_dir)
        history.answer(self._worker.config.state_dir)

    async def _while_free(
        self, training: Coroutine[Any, Any, object], until: Callable[[], bool] = lambda: False
    ) -> None:
        """Run `training` until it finishes, another federation requests the device, or `until` returns True."""
        turns = self._worker.trainer.turns
        async with in_background(training) as work:
            while not work.done() and turns.is_free and not until() and not self._has_new_opt_outs():
                await asyncio.wait({work}, timeout=POLL_SECONDS)
            if work.done():
                work.result()

    async def _context(self, loaded: Loaded) -> PersonalizationContext | None:
        """Return the personalization context, or None if this site has trained no round."""
        known = await asyncio.to_thread(history.read_history, self._worker.config.state_dir)
        if known is None or not known.all_plans:
            return None
        if self._has_new_opt_outs():
            log.info("the list of opt-outs has changed; loading the data again")
            data = self._worker.config.data
            stamp = opt_out_stamp(data)
            self._digests = await asyncio.to_thread(digests_of, data)
            await self._worker.trainer.stop()
            self._loaded = loaded = await self._worker.trainer.load(known.federation.load)
            self._opt_outs = stamp
        config = self._worker.config
        is_asked = history.is_asked(config.state_dir)
        return PersonalizationContext(config, self._worker.trainer, loaded, known, self._digests, is_asked)

    def _has_new_opt_outs(self) -> bool:
        return opt_out_stamp(self._worker.config.data) != self._opt_outs


def _log_gain(gain: Gain, state_dir: Path) -> None:
    log.info(with_state_dir(gain.sentence, state_dir), kept=gain.kept.value, folder=str(state_dir / HOME))
