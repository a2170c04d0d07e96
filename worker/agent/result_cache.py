"""Cache of the last training result, so that a restarted worker can send its update without training again.

The update has its own file. A JSON file next to it records the task and data that produced it, and the update is reused
only for the same task on the same data. This module neither trains nor uses the network.
"""

import hashlib
import json
import shutil
from dataclasses import asdict, dataclass
from itertools import islice
from pathlib import Path

from raflora.common.system.digests import checksum_of_file, digest_of_file, is_checksum
from raflora.common.system.durable import write_durably
from raflora.common.tasks import task_spec
from raflora.worker import migrate
from raflora.worker.agent.messages import Blob, Task
from raflora.worker.config import WorkerConfig
from raflora.worker.readers.folders import files_under, is_pattern, root_of
from raflora.worker.readers.reading import file_of
from raflora.worker.trainer_protocol import Trained

_FILE = "update.json"
_CHECKPOINTS = "checkpoint"
_PLACEMENT = {"offload"}  # changes an update only by rounding
_UNTRAINED = {"questions"}
# Task fields that do not affect the update: with the same seed, every assignment of a task yields the same bytes.
_VOLATILE_FIELDS = (
    *("lease_token", "attempt", "evaluation", "num_rounds", "masked", "max_change", "deadline_seconds"),
    *("steps_changed", "discarded_rounds", "reference", "reference_remainder", "rank_reason", "rank_warning"),
    *("time_limit_seconds", "continues_round", "transfer"),
)
_MAX_FILES = 20_000  # data with more files gets no stamp


@dataclass(frozen=True)
class TrainingResult:
    """The result of a completed training."""

    trained: Trained
    update: Blob  # a checksum may stand for its digest
    training: str = ""  # with DP-SGD, the digest of the training's entry in the privacy ledger


def compute_data_stamp(config: WorkerConfig, task: str) -> str:
    """Return a fingerprint of the training data from file names, sizes and modification times; empty if unknown.

    Call this when the data is read, because the files may change on disk afterwards.
    """
    data = file_of(Path(config.data.train).expanduser())
    if not config.data.train or not root_of(data).exists():
        return ""  # a hub dataset can change at any time
    try:
        files = _data_files(data, task)
    except OSError:  # the trainer reports it
        return ""
    if len(files) > _MAX_FILES:
        return ""
    lists = config.data.opt_out, config.data.public_values, config.data.personal_values
    files += [file_of(path.expanduser()) for path in lists if path]
    seen = [[str(path), path.stat().st_mtime_ns, path.stat().st_size] for path in files if path.is_file()]
    dumped = config.model_copy(update={"data": config.data.as_stamped}).model_dump(
        mode="json", include={"model", "data"}, exclude={"model": _PLACEMENT, "data": _UNTRAINED}
    )
    stamped = migrate.stamped_settings(dumped, config.data)
    return hashlib.sha256(json.dumps([stamped, seen], sort_keys=True).encode()).hexdigest()


def _data_files(data: Path, task: str) -> list[Path]:
    # Images and recordings may be stored next to the table that lists them.
    if data.is_dir() or task_spec(task).reads_files:
        root = root_of(data) if root_of(data).is_dir() else data.parent
        return sorted(islice(root.rglob("*"), _MAX_FILES + 1))
    return files_under(data)[1] if is_pattern(data) else [data]


def work_digest(task: Task, stamp: str) -> str:
    """Return a digest of everything that determines an update's bytes: the task and the data."""
    order = {name: value for name, value in asdict(task).items() if name not in _VOLATILE_FIELDS}
    order |= {"replica": task.transfer.replica_digest} if task.transfer else {}
    order["plan"] = migrate.stamped_plan(task.plan)
    return hashlib.sha256(json.dumps([order, stamp], sort_keys=True, default=str).encode()).hexdigest()


def save_result(state_dir: Path, work: str, finished: TrainingResult) -> None:
    """Record a training result together with the digest of the work that produced it."""
    write_durably(state_dir / _FILE, json.dumps({"work": work, **asdict(finished)}).encode())


def load_result(state_dir: Path, work: str | None, update_path: Path) -> TrainingResult | None:
    """Return the cached result of `work` if its update file is unchanged. With `work=None`, accept any work."""
    try:
        stored = json.loads((state_dir / _FILE).read_bytes())
        if work not in (None, stored["work"]):
            return None
        finished = TrainingResult(Trained(**stored["trained"]), Blob(**stored["update"]), stored.get("training", ""))
        identify = local_blob_of if is_checksum(finished.update.digest) else blob_of
        return finished if identify(update_path) == finished.update else None
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        return None  # the caller trains again


def checkpoint_name(work: str, config: WorkerConfig, num_examples: int) -> str:
    """Return a name that changes with the settings and the opt-outs, even if the data has no stamp."""
    listed = file_of(config.data.opt_out.expanduser()) if config.data.opt_out else None
    listed_at = listed.stat().st_mtime_ns if listed and listed.exists() else 0
    settings = config.model_copy(update={"data": config.data.as_stamped}).model_dump_json(
        include={"model": True, "data": True, "policy": {"privacy"}},
        exclude={"model": _PLACEMENT, "data": migrate.omitted_from_checkpoint_name(config.data) | _UNTRAINED},
    )
    return hashlib.sha256(f"{work} {num_examples} {listed_at} {settings}".encode()).hexdigest()


def keep_checkpoints(state_dir: Path, work: str, *, kind: str = "") -> str:
    """Delete the checkpoints of all other work of this kind, or of any kind. Return this work's folder, if any."""
    own = state_dir / _CHECKPOINTS / f"{kind}-{work}"
    for folder in set(own.parent.glob(f"{kind}*")) - {own}:
        shutil.rmtree(folder, ignore_errors=True)
    return work and str(own)


def blob_of(path: Path) -> Blob:
    """Return the digest and size of a file."""
    return Blob(digest_of_file(path), path.stat().st_size)


def local_blob_of(path: Path) -> Blob:
    """Return the checksum and size of a file."""
    return Blob(checksum_of_file(path), path.stat().st_size)
