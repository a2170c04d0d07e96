"""The Train request: one round, or one stage of a site's personalization."""

from dataclasses import replace
from pathlib import Path

from raflora.common.errors import InvalidRequest
from raflora.common.lora import codec
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.cursor import round_blocks
from raflora.common.system.durable import write_durably
from raflora.common.system.failpoints import reach
from raflora.worker.site_state.split_rule import Use
from raflora.worker.trainer.dp.training import training_for
from raflora.worker.trainer.handlers.session import Session
from raflora.worker.trainer.measuring.unchanged_update import warn_if_unchanged
from raflora.worker.trainer.model.adapter import read_adapter
from raflora.worker.trainer.model.task_files import read_drift, read_remainder, read_slice
from raflora.worker.trainer.progress import Stopped
from raflora.worker.trainer.replay.source import log_missing_teacher
from raflora.worker.trainer.slice_training import SliceTask, train_slice
from raflora.worker.trainer.time_limit import StopInTime
from raflora.worker.trainer.training_options import TrainingOptions, WorkOutcome
from raflora.worker.trainer_protocol import Train, Trained

_WHAT_TO_CHECK = "check that the data contains something to learn (labels, answers within max_length)"


def train_update(session: Session, request: Train) -> Trained:
    """Train the request's slice and write the update."""
    if session.config.evaluator:
        raise InvalidRequest("trainer: Train, but this worker is an evaluator and holds no training data")
    session.write_warm_conversations()
    if session.replay_source is not None and request.plan.uses_replay:
        log_missing_teacher()
    files = session.checkpoint_files(request)
    train = training_for(request.privacy, session.data)
    group = session.group
    plan = _plan_for(request, session)
    blocks = round_blocks(request.cursor, plan, len(session.data.train)) if request.cursor else None
    ends = blocks.stops if blocks else ()
    stop = StopInTime(request.time_limit, group.agree, ends) if request.time_limit else None
    options = TrainingOptions(
        group=group,
        blocks=blocks,
        decays=request.decays,
        replay=session.replay if plan.uses_replay else None,
        flashcards=session.flashcards,
        class_counts=session.data.class_counts,
        stop=stop,
        checkpoints=files,
    )
    session.records.note(Use.PERSONALIZED if request.keeps_steps else Use.TRAINED, request.round)
    progress = session.progress("training")

    def from_the_slice(micro_batch: int) -> tuple[Adapter, WorkOutcome, int]:
        session.prepare_model()
        task = _slice_task(request, session)
        attempt = replace(options, memory_batch=micro_batch)
        return *train_slice(session.model, task, train, report=progress, options=attempt), micro_batch

    try:
        update, outcome, micro_batch = session.fit(
            session.training,
            from_the_slice,
            batch_size=max(1, request.plan.batch_size // group.size),  # `train` rejects a batch that is too small
            doing=f"training at LoRA rank {request.lora_rank}",
        )
    except Stopped:
        if request.keeps_steps and session.link.group is None and progress.step and not request.checkpoint_dir:
            made = codec.encode(read_adapter(session.model), codec.WireDtype(request.wire_dtype))
            write_durably(Path(f"{request.update_path}.{progress.step}"), made)
        raise
    _write_update(request, session, update)
    metrics = {**outcome.metrics, "micro_batch": float(micro_batch)}
    cut = stop.stopped_after if stop else 0
    steps = (cut, progress.total_steps) if cut else (progress.total_steps, 0)
    position = blocks.position_after(cut) if blocks else 0.0
    return Trained(session.data.num_examples, outcome.seconds, metrics, request.privacy is not None, *steps, position)


def _write_update(request: Train, session: Session, update: Adapter) -> None:
    content = codec.encode(update, codec.WireDtype(request.wire_dtype))
    reach("result.writing")
    if session.group.is_first:
        given = read_slice(request, session.model.spec)
        warn_if_unchanged(given, update, request.plan, round_number=request.round, advice=_WHAT_TO_CHECK)
        write = write_durably if request.keeps_steps else Path.write_bytes  # a lost round is trained again
        write(Path(request.update_path), content)
    reach("result.written")


def _slice_task(request: Train, session: Session) -> SliceTask:
    spec = session.model.spec
    return SliceTask(
        adapter=read_slice(request, spec),
        scaling=request.scaling,
        remainder=read_remainder(request, spec),
        drift=read_drift(request, spec),
        plan=_plan_for(request, session),
        examples=session.data.train,
        collator=session.preparation.collator,
        extra_core_rank=request.extra_core_rank,
        uses_dp_sgd=request.privacy is not None,
    )


def _plan_for(request: Train, session: Session) -> TrainingPlan:
    """Return the plan with its batch size in examples. DP-SGD samples whole records itself."""
    plan = request.plan
    if request.privacy is not None:
        return plan
    return replace(plan, batch_size=session.examples_per_batch(plan.batch_size))
