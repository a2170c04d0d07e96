"""The file in which a site keeps where each of its rounds has ended (common/recipe/cursor.py).

It never leaves the site. If it is missing or damaged, the site starts again at its first record.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from pydantic import Field, TypeAdapter, ValidationError

from raflora.common.system.durable import write_durably
from raflora.worker.agent.messages import Task

_FILE = "positions.json"


@dataclass(frozen=True)
class _Positions:
    manifest_digest: str
    after_round: Mapping[int, Annotated[float, Field(ge=0, le=1e9)]]


_FORMAT = TypeAdapter(_Positions)


def start_position(state_dir: Path, task: Task) -> float:
    """Return the position after the site's latest round that the task's adapter holds.

    In a secure sum, every round counts whose update the site has masked. A coordinator could otherwise make all sites
    but one repeat their records, and the difference of two sums would describe that one.
    """
    latest = task.continues_round or 0 if task.masked is None else task.round - 1
    ends = read_positions(state_dir, task.manifest_digest)
    kept = [number for number in ends.keys() - set(task.discarded_rounds) if number <= latest]
    return ends[max(kept)] if kept else 0.0


def record_position(state_dir: Path, task: Task, position: float) -> None:
    """Record where a round has ended, before its update is sent."""
    ends = {**read_positions(state_dir, task.manifest_digest), task.round: position}
    write_durably(state_dir / _FILE, _FORMAT.dump_json(_Positions(task.manifest_digest, ends)))


def read_positions(state_dir: Path, manifest_digest: str) -> Mapping[int, float]:
    """Return the passes that the site had made after each of its rounds in this federation."""
    try:
        stored = _FORMAT.validate_json((state_dir / _FILE).read_bytes())
    except OSError, ValidationError:
        return {}
    return stored.after_round if stored.manifest_digest == manifest_digest else {}
