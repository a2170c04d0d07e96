"""Finished training whose update is not acknowledged yet: a worker that restarts sends it, and does not train again.

The update lies in its own file; beside it stands of what it was made, and it is taken only for the very same task on
the same data. Nothing here trains or speaks to anybody.
"""

import hashlib
import json
from dataclasses import asdict, dataclass
from itertools import islice
from pathlib import Path

from raflora.common.system.durable import write_durably
from raflora.worker.config import WorkerConfig
from raflora.worker.messages import Blob, Task
from raflora.worker.trainer_protocol import Trained

_FILE = "update.json"
_OF_PICTURES = "image-classification"
# Settings that there were not always: unset they change no stamp, so that an upgrade has nothing trained anew.
_YOUNGER = frozenset({"group_column", "image_range", "image_size", "keep_frozen"})
# Of a task: unless the plan's seed differs, it gives the same bytes whenever and however often it is handed out.
_CHANGING = ("lease_token", "attempt", "evaluation", "num_rounds", "masked", "max_change", "deadline_seconds")
_MOST_FILES = 20_000  # that are looked at


@dataclass(frozen=True)
class Finished:
    """A training that is over."""

    trained: Trained
    update: Blob
    training: str = ""  # under a privacy budget the mark of its entry in the site's ledger


def stamp_of(config: WorkerConfig, task: str) -> str:
    """What tells these training data from others: names, sizes and times of their files. Empty where that is not known.

    Taken when the data are read: what lies on the disk later is not what is trained on.
    """
    data = Path(config.data.train).expanduser()
    if not config.data.train or not data.exists():
        return ""  # a hub's data set may be another tomorrow
    # Pictures may lie beside the table that names them.
    around = data if data.is_dir() else data.parent
    files = sorted(islice(around.rglob("*"), _MOST_FILES + 1)) if data.is_dir() or task == _OF_PICTURES else [data]
    if len(files) > _MOST_FILES:
        return ""
    seen = [[str(path), path.stat().st_mtime_ns, path.stat().st_size] for path in files if path.is_file()]
    ours = config.model_dump(mode="json", include={"model", "data"})
    ours = {
        section: {key: value for key, value in said.items() if value not in (None, False) or key not in _YOUNGER}
        for section, said in ours.items()
    }
    return hashlib.sha256(json.dumps([ours, seen], sort_keys=True).encode()).hexdigest()


def work_of(task: Task, stamp: str) -> str:
    """What decides the bytes of an update: the order and the data."""
    order = {name: value for name, value in asdict(task).items() if name not in _CHANGING}
    return hashlib.sha256(json.dumps([order, stamp], sort_keys=True, default=str).encode()).hexdigest()


def keep(state_dir: Path, work: str, finished: Finished) -> None:
    """Writes down of what the update was made."""
    write_durably(state_dir / _FILE, json.dumps({"work": work, **asdict(finished)}).encode())


def recall(state_dir: Path, work: str | None, update_path: Path) -> Finished | None:
    """What was made of this work, if its update is still there as it was written; None: of the last one."""
    try:
        kept = json.loads((state_dir / _FILE).read_bytes())
        if work not in (None, kept["work"]):
            return None
        finished = Finished(Trained(**kept["trained"]), Blob(**kept["update"]), kept.get("training", ""))
        return finished if blob_of(update_path) == finished.update else None
    except (OSError, ValueError, KeyError, TypeError):
        return None  # then it is made again


def blob_of(path: Path) -> Blob:
    """A file by content."""
    with path.open("rb") as file:
        return Blob(hashlib.file_digest(file, "sha256").hexdigest(), path.stat().st_size)
