"""One privacy budget for the workers that serve several federations from the same data. Blocking.

A worker with a budget leaves a note in the user's cache folder, by which every other worker on that data finds its
ledger, at a join and at each start.
"""

import fcntl
import json
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

import structlog

from raflora.common.errors import ConfigError, RafloraError
from raflora.common.system.durable import write_durably
from raflora.worker.agent.gpu_sharing.devices import cache_folder
from raflora.worker.agent.privacy.ledger import LedgerDamaged, entries_in, ledger_file, share_ledger
from raflora.worker.config import WorkerConfig
from raflora.worker.readers.folders import root_of

log = structlog.get_logger()


@dataclass(frozen=True)
class OtherWorker:
    """What a new worker takes over from a worker with the same data."""

    ledger: Path
    opt_out: str  # its list of opt-outs; empty if it has none


def data_path(config: WorkerConfig) -> str:
    """Return what names the training data on this machine, or "" if the worker reads none or has no budget."""
    if config.policy.privacy is None or config.evaluator or not config.data.train:
        return ""
    path = root_of(Path(config.data.train).expanduser())
    return str(path.resolve()) if path.parent.exists() else config.data.train


def set_up_ledger(config: WorkerConfig) -> None:
    """Share the ledger that the settings name or that has the same data, and leave the note.

    Raises LedgerDamaged or ConfigError.
    """
    if isinstance(config.privacy_ledger, Path):
        share_ledger(config.state_dir, config.privacy_ledger.expanduser())
    if not (data := data_path(config)):
        return
    state_dir = str(config.state_dir.resolve())
    opt_out = str(config.data.opt_out.expanduser().absolute()) if config.data.opt_out else ""
    note = {"state_dir": state_dir, "opt_out": opt_out, "is_separate": config.privacy_ledger == "own"}
    with ExitStack() as held:  # of two workers that start at once, the second must find the first
        with suppress(OSError):  # a service may have no home folder; its operator sets privacy_ledger
            _notes_of(data).mkdir(parents=True, exist_ok=True)
            fcntl.flock(held.enter_context((_notes_of(data) / "lock").open("ab")), fcntl.LOCK_EX)
        if config.privacy_ledger is None and _has_entries(config.state_dir):
            for each in _others(config):
                if _has_entries(each.ledger.parent) and not is_same_ledger(config.state_dir, each.ledger.parent):
                    raise separate_budgets(each.ledger)
        elif config.privacy_ledger is None and (other := worker_with_same_data(config)):
            share_ledger(config.state_dir, other.ledger)
            log.info("one privacy budget spans the workers with this data", ledger=str(other.ledger))
        with suppress(OSError, RafloraError):
            write_durably(_notes_of(data) / _digest(state_dir), json.dumps(note).encode(), mode=0o600)


def worker_with_same_data(config: WorkerConfig) -> OtherWorker | None:
    """Return another worker that has a budget on this data, unless it keeps that separate.

    One that has spent some comes first, and then one that already shares this worker's ledger.
    """
    return max(
        _others(config),
        key=lambda other: (_has_entries(other.ledger.parent), is_same_ledger(config.state_dir, other.ledger.parent)),
        default=None,
    )


def separate_budgets(ledger: Path, whose: str = "privacy_ledger") -> ConfigError:
    """Return the error for a worker that has spent a budget beside the one in this ledger."""
    return ConfigError(
        f"{whose}: another worker spends a separate privacy budget on the same data, so their epsilons add up; "
        f'set privacy_ledger = "{ledger}" to share one, or "own" to confirm this'
    )


def is_same_ledger(state_dir: Path, other: Path) -> bool:
    """Return whether two state folders use one ledger."""
    try:
        return ledger_file(state_dir).resolve() == ledger_file(other).resolve()
    except LedgerDamaged:
        return False


def _others(config: WorkerConfig) -> Iterator[OtherWorker]:
    data = data_path(config)
    for file in sorted(_notes_of(data).glob("?" * 32)) if data else ():
        with suppress(OSError, ValueError, KeyError, TypeError, LedgerDamaged):
            note = json.loads(file.read_bytes())
            other = Path(note["state_dir"])
            if other != config.state_dir.resolve() and other.is_dir() and not note.get("is_separate"):
                yield OtherWorker(ledger_file(other), note["opt_out"])


def _has_entries(state_dir: Path) -> bool:
    try:
        return bool(entries_in(state_dir))
    except LedgerDamaged:  # it may have had any
        return True


def _notes_of(data: str) -> Path:
    return cache_folder() / "ledgers" / _digest(data)


def _digest(text: str) -> str:
    return sha256(text.encode(errors="surrogateescape")).hexdigest()[:32]
