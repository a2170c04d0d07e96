"""The Sketch request, and the Train request of a site that sends input moments."""

from pathlib import Path

from raflora.common.errors import InvalidRequest
from raflora.common.lora import codec
from raflora.common.lora.adapter import Adapter
from raflora.common.system.durable import write_durably
from raflora.worker.site_state.split_rule import Use
from raflora.worker.trainer.handlers.session import Session
from raflora.worker.trainer.handlers.training import train_update
from raflora.worker.trainer.moments_and_sketches.basis_sketch import collect_sketch
from raflora.worker.trainer.moments_and_sketches.input_moments import train_slice_with_moments
from raflora.worker.trainer_protocol import Collected, Sketch, Train, Trained


def sketch(session: Session, request: Sketch) -> Collected:
    """Write the site's basis sketch."""
    session.load_slice(request.given)
    if session.config.evaluator:
        raise InvalidRequest("trainer: Sketch, but this worker is an evaluator and holds no training data")
    session.records.note(Use.TRAINED, 0)
    progress = session.progress("collecting statistics")

    def at_once(micro_batch: int) -> Adapter:
        return collect_sketch(
            session.model,
            session.data.train,
            request.plan,
            request.rank,
            collator=session.preparation.collator,
            memory_batch=micro_batch,
            report=progress,
            group=session.group,
            time_limit=request.time_limit,
        )

    sketch = session.fit(
        session.training,
        at_once,
        batch_size=max(1, request.plan.batch_size // session.group.size),
        doing="computing a basis sketch",
    )
    if session.group.is_first:
        write_durably(Path(request.sketch_path), codec.encode(sketch, codec.WireDtype(request.given.wire_dtype)))
    return Collected()


def train_with_moments(session: Session, request: Train) -> Trained:
    """Train an update that also holds the input moments of its core matrices."""
    return train_update(session, request, train_slice_with_moments)
