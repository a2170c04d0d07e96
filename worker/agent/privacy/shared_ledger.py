"""One privacy budget for the workers that serve several federations from the same data. Blocking.

A worker with a budget leaves a note in the user's cache folder, by which a later join finds its ledger.
"""

import json
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from raflora.common.auth.identity_folder import AUTHORITY_FILE
from raflora.common.errors import RafloraError
from raflora.common.system.durable import write_durably
from raflora.worker.agent.auth.certificates import identity_in
from raflora.worker.agent.gpu_sharing.devices import cache_folder
from raflora.worker.agent.privacy.ledger import FILE, LedgerDamaged, ledger_file, share_ledger
from raflora.worker.config import WorkerConfig
from raflora.worker.readers.folders import root_of


@dataclass(frozen=True)
class OtherWorker:
    """What a join takes over from a worker with the same data."""

    ledger: Path
    opt_out: str  # its list of opt-outs; empty if it has none


def data_path(config: WorkerConfig) -> str:
    """Return what names the training data on this machine, or "" if the worker reads none or has no budget."""
    if config.policy.privacy is None or config.evaluator or not config.data.train:
        return ""
    path = root_of(Path(config.data.train).expanduser())
    return str(path.resolve()) if path.parent.exists() else config.data.train


def set_up_ledger(config: WorkerConfig, federation: str) -> None:
    """Share the ledger if the settings say so, and leave the note. Raises LedgerDamaged or ConfigError."""
    if isinstance(config.privacy_ledger, Path):
        share_ledger(config.state_dir, config.privacy_ledger.expanduser())
    if data := data_path(config):
        state_dir = str(config.state_dir.resolve())
        note = {"state_dir": state_dir, "federation": _federation_key(config, federation)}
        note["opt_out"] = str(config.data.opt_out.expanduser().absolute()) if config.data.opt_out else ""
        with suppress(OSError, RafloraError):  # a service may have no home folder; its operator sets privacy_ledger
            write_durably(_notes_of(data) / _digest(state_dir), json.dumps(note).encode(), mode=0o600)


def worker_with_same_data(config: WorkerConfig, federation: str) -> OtherWorker | None:
    """Return a worker that has used this data in another federation, if there is one."""
    if not (data := data_path(config)):
        return None
    own = _federation_key(config, federation)
    for file in sorted(_notes_of(data).glob("?" * 32)):
        with suppress(OSError, ValueError, KeyError, TypeError):
            note = json.loads(file.read_bytes())
            other = Path(note["state_dir"])
            if note["federation"] != own and other != config.state_dir.resolve() and (other / FILE).exists():
                return OtherWorker(ledger_file(other), note["opt_out"])
    return None


def is_same_ledger(state_dir: Path, other: Path) -> bool:
    """Return whether two state folders use one ledger."""
    try:
        return ledger_file(state_dir).resolve() == ledger_file(other).resolve()
    except LedgerDamaged:
        return False


def _federation_key(config: WorkerConfig, federation: str) -> str:
    """Return what tells federations apart, although many have the default name."""
    identity = identity_in(config.state_dir)
    return _digest(federation + ((identity.path / AUTHORITY_FILE).read_text() if identity.is_complete else ""))


def _notes_of(data: str) -> Path:
    return cache_folder() / "ledgers" / _digest(data)


def _digest(text: str) -> str:
    return sha256(text.encode(errors="surrogateescape")).hexdigest()[:32]
