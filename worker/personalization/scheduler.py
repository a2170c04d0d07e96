"""The agent's part of a site's own adapter: when it is trained, and who is told.

No round waits for it: a task that comes stops it at its next step. No federation fails by it: what goes wrong is told
in the log.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import structlog

from raflora.common.errors import RafloraError
from raflora.worker.context import JoinTerms, WorkerContext, record_departure
from raflora.worker.gpu_sharing.turn import LOOK_SECONDS
from raflora.worker.guard.egress import Departure
from raflora.worker.messages import Polled, Result
from raflora.worker.personalization import history
from raflora.worker.personalization.context import PersonalizationContext
from raflora.worker.personalization.export import HOME
from raflora.worker.personalization.messages import ASK_LATER, OWN_CODE
from raflora.worker.personalization.pipeline import Gain, make_own
from raflora.worker.privacy.disclosure import told_metrics
from raflora.worker.supervision.custom_script import JoinedScript, fetch_result
from raflora.worker.trainer_protocol import Loaded

_QUIET_SECONDS = 2.0  # without a task, before the GPU is taken to be free
_FETCH_SECONDS = 300.0  # for the last adapter: a coordinator may end with its federation

log = structlog.get_logger()


class PersonalizationScheduler:
    """One site's, in one federation."""

    def __init__(self, means: WorkerContext) -> None:
        self._means = means
        self._loaded: Loaded | None = None
        self._terms: JoinTerms | None = None
        self._fills_gaps = False
        self._filling: asyncio.Task[None] | None = None
        config = means.config
        self.is_wanted = config.home != "off" and not config.evaluator
        self._is_own_code = bool(config.trainer.script)
        self._starts_script = self._is_own_code and not isinstance(means.trainer, JoinedScript)

    async def joined(self, terms: JoinTerms, loaded: Loaded) -> None:
        """From now on it is known what is trained, and written down: somebody may ask later."""
        order = self._means.trainer.order
        if self._means.config.evaluator or order is None:
            return
        federation = history.Federation(
            load=order,
            manifest_digest=terms.manifest_digest,
            wire_dtype=terms.wire_dtype.value,
            global_rank=terms.global_rank,
            starts_script=self._starts_script,
        )
        await asyncio.to_thread(history.begin, self._means.config.state_dir, federation)
        if not self.is_wanted:
            return
        self._loaded, self._terms = loaded, terms
        wish = self._means.config.home
        # A group that is stopped keeps nothing of its steps.
        is_fit = loaded.device != "cpu" and not self._means.config.launch.is_group
        # A loop of the site's own may take long to notice that a round has come.
        self._fills_gaps = not self._is_own_code and (wish == "meanwhile" or (wish == "auto" and is_fit))

    async def meanwhile(self, poll: Coroutine[Any, Any, Polled]) -> Polled:
        """The poll's answer; until one brings a task, a GPU that has nothing to do trains for this site alone."""
        if self._filling is None or self._filling.done():
            self._filling = asyncio.create_task(self._fill())
        is_idle = False
        try:
            polled = await poll
            is_idle = not (polled.tasks or polled.is_finished)
            return polled
        finally:
            if not is_idle:
                await self.rest()

    async def rest(self) -> None:
        """Leaves the trainer to others."""
        if self._filling is not None:
            self._filling.cancel()
            await asyncio.gather(self._filling, return_exceptions=True)

    async def conclude(self, result: Result | None) -> None:
        """Makes the site's own adapter on top of the federation's last one, and says what the site gained."""
        if self._loaded is None or self._terms is None or result is None:
            return
        try:
            if self._is_own_code and self._means.config.home == "auto":  # it has never been asked for more than rounds
                log.info(ASK_LATER if self._starts_script else OWN_CODE)
                await asyncio.to_thread(history.hand, self._means.config.state_dir, result)
                return
            bench = await self._bench(self._loaded)
            if bench is None:
                return
            async with asyncio.timeout(_FETCH_SECONDS):
                handed = await fetch_result(self._means, self._terms, result)
            await asyncio.to_thread(history.hand, self._means.config.state_dir, result)
            gain = await make_own(bench, handed)
            log.info(gain.sentence, kept=gain.kept.value, folder=str(self._means.config.state_dir / HOME))
            await self._tell(gain)
        except TimeoutError:
            log.warning("no adapter of this site's own: the coordinator did not hand out the last one")
        except RafloraError as error:
            log.warning("no adapter of this site's own", why=str(error))
        except Exception:
            log.exception("no adapter of this site's own")  # the federation's work is done, and must not look failed
        finally:
            history.answer(self._means.config.state_dir)

    async def _tell(self, gain: Gain) -> None:
        """The coordinator, if this site's policy allows it; once, for it may have ended with its federation."""
        policy = self._means.config.policy
        names = ("alone", "together", "home", "give_or_take")
        shares = told_metrics(policy, {name: getattr(gain, name) for name in names})
        if not (policy.may_send_gain and shares and gain.num_records):
            return
        await record_departure(self._means, Departure("gain", metrics=shares))
        try:
            await self._means.client.report_gain(shares, gain.kept.value)
        except RafloraError as error:
            log.info("the coordinator was not told of it", why=str(error))

    async def _fill(self) -> None:
        """Makes the site's own adapter if somebody asks for it; else brings what is trained alone up to date."""
        state_dir = self._means.config.state_dir
        is_asked = history.is_asked(state_dir)
        if self._loaded is None and is_asked:
            log.warning("no adapter of this site's own", why="this worker's settings ask for none")
            history.answer(state_dir)
        if self._loaded is None or self._is_own_code or not (is_asked or self._fills_gaps):
            return
        await self._means.clock.sleep(0.0 if is_asked else _QUIET_SECONDS)
        try:
            bench = await self._bench(self._loaded)
            if bench is not None and is_asked:
                await self._while_free(self._answer(bench))
            elif bench is not None and bench.past.newest is not None:
                newest = bench.past.newest
                alone = bench.train_alone(newest.lora_rank, newest.scaling)
                await self._while_free(alone, until=lambda: history.is_asked(state_dir))
        except Exception as error:  # whatever it is, the rounds go on
            log.warning("nothing more is trained for this site alone until the federation is over", why=str(error))
            self._fills_gaps = False
            history.answer(state_dir)

    async def _answer(self, bench: PersonalizationContext) -> None:
        gain = await make_own(bench, bench.newest)
        log.info(gain.sentence, kept=gain.kept.value, folder=str(self._means.config.state_dir / HOME))
        history.answer(self._means.config.state_dir)

    async def _while_free(
        self, training: Coroutine[Any, Any, object], until: Callable[[], bool] = lambda: False
    ) -> None:
        """Trains until that is done, or another federation wants the device, or there is something better to do."""
        turns, work = self._means.trainer.turns, asyncio.create_task(training)
        try:
            while not work.done() and turns.is_free and not until():
                await asyncio.wait({work}, timeout=LOOK_SECONDS)
            if work.done():
                work.result()
        finally:
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)

    async def _bench(self, loaded: Loaded) -> PersonalizationContext | None:
        """None if this site has trained nothing."""
        known = await asyncio.to_thread(history.recall, self._means.config.state_dir)
        if known is None or not known.plans:
            return None
        return PersonalizationContext(self._means.config, self._means.trainer, loaded, known)
