"""The task kind that trains the rank slice. Its values are the update."""

import asyncio
import shutil
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from math import isinf
from pathlib import Path

import structlog

from raflora.common.changes.references import ChangeTransfer
from raflora.common.changes.upload import ChangeLayout
from raflora.common.errors import AdapterMismatch
from raflora.common.lora.codec import StoredAdapter, check_file, check_layout
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.modes import TrainedParts
from raflora.common.recipe.chat import unclipped_change
from raflora.common.recipe.classifier import muon_reach
from raflora.common.recipe.cursor import Cursor
from raflora.common.recipe.epoch_parts import plan_for_site
from raflora.common.recipe.partial_training import TimeLimit, partial_weight, training_seconds
from raflora.common.recipe.round_plan import min_batches_for
from raflora.common.recipe.update_weight import update_weight
from raflora.common.secure_aggregation.quantization import usual_change
from raflora.common.secure_aggregation.training_roster import steps_in
from raflora.common.system.failpoints import reach
from raflora.worker.agent.change_store import ChangeStore
from raflora.worker.agent.drift_store import DriftStore
from raflora.worker.agent.guard.policy import has_builtin_steps, steps_of
from raflora.worker.agent.personalization import history
from raflora.worker.agent.positions import record_position, start_position
from raflora.worker.agent.privacy.disclosure import reported_examples, reported_metrics, reported_speed
from raflora.worker.agent.result_cache import (
    TrainingResult,
    blob_of,
    checkpoint_name,
    load_result,
    local_blob_of,
    save_result,
    work_digest,
)
from raflora.worker.agent.secure_aggregation import record
from raflora.worker.agent.secure_aggregation.vector import KeptTraining, has_trained_cores
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.agent.tasks.context import TaskContext, check_finite
from raflora.worker.agent.tasks.kinds import Description, Summand, UploadKind
from raflora.worker.migrate import KEPT_MOMENTUM
from raflora.worker.policy_config import PrivacyPolicy
from raflora.worker.site_state import egress
from raflora.worker.trainer_protocol import Evaluate, Privacy, Train, Trained

# Records one round of DP-SGD in the ledger, and returns its parameters and the digest of the entry. It is given
# the folder of the round's checkpoints, in which each subfolder is named after the entry that paid for it.
type PayForTraining = Callable[[PrivacyPolicy, Path], Awaitable[tuple[Privacy, str]]]
log = structlog.get_logger()


class Training(UploadKind):
    """A round's training. With DP-SGD the trainer adds the noise, so `pay` is called just before it starts."""

    def __init__(self, site: TaskContext, pay: PayForTraining) -> None:
        self._site = site
        self._pay = pay
        self._path = site.state_dir / "update.safetensors"
        self._has_extra_core = site.terms.trained_parts is TrainedParts.FACTORS_AND_CORE
        # What a round hands to the next depends on the rank, the trained layers, the data, the opt-outs and the budget.
        # They are read now, because an opt-out that arrives during the training is not yet applied.
        work = f"{site.task.lora_rank} {site.terms.data_stamp}" + " frozen" * site.terms.freezes_token_layers
        self._stamp = checkpoint_name(work, site.worker.config, site.terms.num_examples)

    @property
    def upload_bytes(self) -> int:
        """See UploadKind."""
        site = self._site
        if site.task.transfer is not None and site.task.masked is None:
            return ChangeLayout(site.update_layout).size_bytes
        return site.update_layout.size_bytes

    async def compute(self) -> tuple[Path, Description]:
        """See UploadKind."""
        site = self._site
        given = await site.fetch_adapter()
        done = await self._train_or_reuse(given)
        await self._keep_position(done)
        words = egress.PRIVATE if done.trained.is_private else ""
        description = self._describe(done, words, reported_metrics(site.policy, done.trained.metrics))
        if site.task.transfer is None:
            return self._path, description
        path = await asyncio.to_thread(self._write_change, site.task.transfer, Path(given.slice_path))
        return path, replace(description, entry=replace(description.entry, dtype="ternary"))

    async def compute_summand(self) -> Summand:
        """See UploadKind."""
        site = self._site
        done = await self._train_or_reuse(await site.fetch_adapter())
        trained_cores = True
        if self._has_extra_core:
            trained_cores = await asyncio.to_thread(has_trained_cores, self._path, site.update_layout)
        has_loss = "train_loss" in reported_metrics(site.policy, done.trained.metrics)
        num_examples = reported_examples(site.policy, done.trained.num_examples)
        return Summand(done.update.digest, num_examples, trained_cores, has_loss)

    async def load_summand(self, identity: str) -> tuple[KeptTraining, Description]:
        """See UploadKind."""
        site = self._site
        plan = site.task.plan
        done = await asyncio.to_thread(self._load_result, None)
        if done is None or done.update.digest != identity:
            raise TaskFailed("update_lost", "the update for secure aggregation is gone, or from before an upgrade")
        try:
            await asyncio.to_thread(check_layout, self._path, site.update_layout, "own update")
        except AdapterMismatch:  # the worker was restarted with a policy under which an update holds other tensors
            raise TaskFailed("update_lost", "the update for secure aggregation was trained under other terms") from None
        await self._keep_position(done)
        steps = steps_in(plan, update_weight(plan, done.trained.num_examples).examples)
        trained = KeptTraining(
            slice=Path((await site.fetch_slice()).slice_path),
            update=self._path,
            layout=site.slice_layout,
            scaling=site.task.scaling,
            train_loss=reported_metrics(site.policy, done.trained.metrics).get("train_loss"),
            usual=usual_change(plan.learning_rate, steps),
            max_change=site.task.max_change,
            freezes_head=plan.freezes_head,
            update_layout=site.update_layout,
            muon_reach=muon_reach(plan, steps),
            unclipped_change=unclipped_change(plan, steps, len(site.terms.spec.modules)),
        )
        return trained, self._describe(done, egress.MASKED_PRIVATE if done.trained.is_private else egress.MASKED, {})

    def _write_change(self, offer: ChangeTransfer, slice_path: Path) -> Path:
        site = self._site
        store = ChangeStore(site.state_dir, site.replicas, offer, self._stamp)
        return store.write(StoredAdapter(slice_path, site.slice_layout), StoredAdapter(self._path, site.update_layout))

    async def _keep_position(self, done: TrainingResult) -> None:
        if done.trained.position:
            await asyncio.to_thread(record_position, self._site.state_dir, self._site.task, done.trained.position)

    def _describe(self, done: TrainingResult, words: str, metrics: Mapping[str, float]) -> Description:
        site = self._site
        trained = done.trained
        partial_steps = (trained.steps, trained.planned_steps) if trained.planned_steps else (0, 0)
        report = {}
        if trained.planned_steps:  # its `num_examples` is a weight, and not the size of what it was trained on
            report = {
                "steps": trained.steps,
                "planned_steps": trained.planned_steps,
                "batch_size": site.task.plan.batch_size,
            }
        entry = site.egress_entry(
            "update",
            num_examples=reported_examples(site.policy, done.trained.num_examples),
            metrics=metrics,
            words=words,
            training=done.training,
            report=report,
        )
        shown = {"round": site.task.round, "rank": site.task.lora_rank, "seconds": round(done.trained.seconds, 1)}
        return Description(entry, "trained", shown, reported_speed(site.policy, trained.seconds), partial_steps)

    async def _train_or_reuse(self, given: Evaluate) -> TrainingResult:
        """Train the slice, or reuse the unsent result of the same task from before a restart."""
        site = self._site
        task = site.task
        cursor = await asyncio.to_thread(self._cursor)
        work = work_digest(replace(task, plan=self._allowed_plan), f"{site.terms.data_stamp}{cursor or ''}")
        if site.terms.data_stamp:
            cached = await asyncio.to_thread(self._load_result, work)
            if cached is not None and (cached.trained.is_private or site.policy.privacy is None):
                log.info("trained already; sent now", round=task.round)
                return cached
        request = Train(
            slice_path=given.slice_path,
            update_path=str(self._path),
            lora_rank=task.lora_rank,
            scaling=task.scaling,
            wire_dtype=given.wire_dtype,
            plan=self._own_plan,
            remainder=given.remainder,
            round=task.round,
            trains_core=given.trains_core,
            extra_core_rank=site.terms.extra_core_rank,
            cursor=cursor,
        )
        async with site.checkpoints(work) as folder:
            done = await self._train(replace(request, checkpoint_dir=folder))
            await asyncio.to_thread(save_result, site.state_dir, work, done)
        return done

    def _cursor(self) -> Cursor | None:
        site = self._site
        task = site.task
        if not site.has_cursor:
            return None
        min_batches = min_batches_for(site.policy.min_examples, task.plan.batch_size)
        return Cursor(start_position(site.state_dir, task), min_batches)

    def _load_result(self, work: str | None) -> TrainingResult | None:
        """Return the cached result, unless the record of secure sums could not recognize it."""
        done = load_result(self._site.state_dir, work, self._path)
        is_summed = self._site.task.masked is not None
        if done and is_summed and not record.can_recognize(self._site.state_dir, done.update.digest):
            return None
        return done

    @property
    def _allowed_plan(self) -> TrainingPlan:
        return replace(self._site.task.plan, freezes_token_layers=self._site.terms.freezes_token_layers)

    @property
    def _own_plan(self) -> TrainingPlan:
        site = self._site
        if not has_builtin_steps(site.worker.config):  # it draws from all records
            return replace(self._allowed_plan, epoch_parts=0)
        return plan_for_site(self._allowed_plan, site.terms.num_examples, site.policy.min_examples)

    def _time_limit(self) -> TimeLimit | None:
        """Return the time left for training. DP-SGD takes all of its steps, which its ledger has paid for."""
        site = self._site
        left = site.lease.upload_by - site.worker.clock.now()
        if isinf(left) or site.policy.privacy is not None:
            return None
        # A masked update is uploaded in a later step, which has a deadline of its own.
        upload = site.worker.link.upload_seconds(self.upload_bytes) if site.task.masked is None else 0.0
        return site.time_limit(training_seconds(site.task.time_limit_seconds, left=left, upload_seconds=upload))

    def _as_partial(self, trained: Trained) -> Trained:
        task = self._site.task
        weight = partial_weight(trained.num_examples, trained.steps, trained.planned_steps, task.plan.batch_size)
        log.warning(
            "out of time; the update is partial",
            round=task.round,
            steps=trained.steps,
            of=trained.planned_steps,
            why="the federation sees only a part of this site's records; its operator can allow more time",
        )
        return replace(trained, num_examples=weight)

    async def _train(self, request: Train) -> TrainingResult:
        site = self._site
        task = site.task
        budget = site.policy.privacy
        drift = DriftStore(site.state_dir, site.terms, task)
        corrects_drift = task.plan.corrects_drift and self._has_extra_core and budget is None
        if corrects_drift:
            request = replace(request, drift_path=await asyncio.to_thread(drift.prepare, request))
        await asyncio.to_thread(shutil.rmtree, site.state_dir / KEPT_MOMENTUM, ignore_errors=True)
        needs_digest = task.masked is not None and await asyncio.to_thread(record.compares_digests, site.state_dir)
        mark = ""
        async with site.trainer("train", "training") as trainer:
            shown: dict[str, object] = {"drift_correction": bool(request.drift_path)} if corrects_drift else {}
            shown |= {"why": task.rank_reason} if task.rank_reason else {}
            log.info("training", round=task.round, rank=task.lora_rank, examples=site.terms.num_examples, **shown)
            if budget is not None:
                folder = Path(request.checkpoint_dir)
                privacy, mark = await self._pay(budget, folder)
                request = replace(request, privacy=privacy, checkpoint_dir=str(folder / mark))
            reach("task.training")
            trained = await trainer.train(replace(request, time_limit=self._time_limit()), site.on_progress)
            steps = trained.steps or int(steps_of(task.plan, trained.num_examples))
            as_trained = replace(site.as_received(request), plan=request.plan)
            await asyncio.to_thread(history.record_task, site.state_dir, as_trained, steps, trained.seconds)
            reach("task.trained")
        if trained.planned_steps:
            trained = self._as_partial(trained)
        if site.terms.noised_counts:
            trained = replace(trained, num_examples=site.terms.num_public_examples)
        if budget is not None and not trained.is_private:
            raise TaskFailed("not_private", "this site's trainer does not train under differential privacy")
        check_finite(trained.metrics)
        counted = {"seconds": trained.seconds, "examples": float(trained.num_examples)}
        site.worker.curve_logger.done(task, trained.metrics, counted)
        site.worker.meter.done(task, trained.seconds)
        await asyncio.to_thread(check_file, self._path, site.update_layout, "own update")
        if corrects_drift:
            await asyncio.to_thread(drift.keep, request)
        identify = blob_of if needs_digest else local_blob_of
        return TrainingResult(trained, await asyncio.to_thread(identify, self._path), mark)
