"""The on-disk state of one simulated run: its settings, journal, latest adapter and final result rows.

    RUN/settings.json     the run's settings; a folder with other settings is rejected
    RUN/journal.sqlite    every event, with one commit per round; the rows can be derived from it
    RUN/blobs/            the latest global adapter (two with momentum), the change to the base model, clients' state
    RUN/*.csv             the result rows, once the run has finished
    RUN/finished          written last: the digests of the CSV files
    RUN/coordinator.lock  held by the process that executes the run

A killed process loses at most its current round. This module only stores and loads.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Self

from raflora.common.errors import ConfigError, CorruptStore, StateInUse, UnknownBlob
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import Layout, decode, digest_of, encode
from raflora.common.system.durable import write_durably
from raflora.coordinator.federation.evolve import evolve
from raflora.coordinator.federation.state import State
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.coordinator.stores.event_codec import entry_of, event_of
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.lock import StateLock, lock_state_folder
from raflora.simulation.engine.base_change import base_of
from raflora.simulation.engine.drift import drifts_of
from raflora.simulation.engine.driver import Checkpoint, CheckpointUpdate
from raflora.simulation.engine.traffic import BaseDownloads
from raflora.simulation.engine.transfers import TransferFiles
from raflora.simulation.results import FILE_NAMES, Results, read_results, write_results

SETTINGS_FILE = "settings.json"
FINISHED_FILE = "finished"
_SHOWN_CHARS = 80  # the maximum length of a setting's value in a message


class RunStore:
    """A run's folder. Use it as a context manager, because it holds the journal open."""

    def __init__(self, folder: Path, federation: str, settings: Mapping[str, Any]) -> None:
        """Open the folder. `settings` is plain JSON with everything that determines the run's results.

        Raises ConfigError if the folder holds a run with other settings, StateInUse if another process is executing
        the run, and CorruptStore if the folder is damaged.
        """
        self._folder = folder
        self._federation = federation
        self._sequence = 0
        folder.mkdir(parents=True, exist_ok=True)
        with ExitStack() as opened:
            opened.enter_context(_locked(folder))
            _claim(folder / SETTINGS_FILE, settings)
            self._blobs = FileBlobs(folder / "blobs")
            self._blobs.sweep()
            with _with_recovery_advice(folder):
                self._journal = SqlJournal(f"sqlite:///{folder / 'journal.sqlite'}")
            opened.callback(self._journal.close)
            self._opened = opened.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._opened.close()

    def checkpoint(self, manifest: Manifest) -> Checkpoint | None:
        """Return the checkpoint after the last committed round, or None if the run has not started.

        Raises ConfigError if the run started with another base model or other layers, and CorruptStore for damage.
        """
        with _with_recovery_advice(self._folder):
            return self._read_checkpoint(manifest)

    def _read_checkpoint(self, manifest: Manifest) -> Checkpoint | None:
        state = State()
        now = 0.0
        downloads = BaseDownloads()
        for entry in self._journal.read(self._federation):
            event = event_of(entry)
            downloads = downloads.after(event, state.round)
            state = evolve(state, event)
            now = entry.at
            self._sequence = entry.sequence
        if self._sequence == 0:
            return None
        if state.manifest_digest != manifest.digest:
            raise ConfigError(
                f"{self._folder}: this run was started with another base model, other adapted layers or another "
                "version of raflora; choose another results folder, or delete this one"
            )
        layout = Layout(manifest.trained_spec, manifest.adapter.global_rank)

        def read(digest: str) -> bytes:
            return self._blobs.verify(digest).read_bytes()

        def adapter_of(digest: str) -> Adapter:
            return decode(read(digest), layout, whose=f"{self._folder}: the newest adapter")

        measured = json.loads(state.history[-1].report_json)["simulation"] if state.history else {}
        base, drifts, transfers = (measured.get(f"{name}_digest", "") for name in ("base", "drifts", "transfers"))
        return Checkpoint(
            state=state,
            now=now,
            adapter=adapter_of(state.adapter_digest),
            base=base_of(read(base)) if base else {},
            downloads=downloads,
            earlier=adapter_of(state.earlier_digest) if state.earlier_digest else None,
            drifts=drifts_of(read(drifts)) if drifts else {},
            transfers=TransferFiles.from_content(read(transfers)) if transfers else None,
            positions=measured.get("positions", {}),
            best=adapter_of(state.best.adapter_digest) if state.best else None,
        )

    def commit(self, advance: CheckpointUpdate) -> Checkpoint:
        """Make a round durable, and return its checkpoint. The blobs come first, then all events in one transaction."""
        checkpoint = advance.checkpoint
        keep = {self._blobs.put(encode(checkpoint.adapter)), checkpoint.state.earlier_digest}
        keep |= {checkpoint.state.best.adapter_digest} if checkpoint.state.best else set()
        keep |= {self._blobs.put(content) for _, content in checkpoint.files()}
        entries = [
            entry_of(event, self._sequence + position, at)
            for position, (at, event) in enumerate(advance.events, start=1)
        ]
        self._journal.append(self._federation, entries)
        self._sequence += len(entries)
        for digest in self._blobs.digests() - keep:
            self._blobs.delete(digest)
        return checkpoint

    def finish(self, results: Results) -> None:
        """Write the result rows, then the marker file that declares them complete."""
        write_results(results, self._folder)
        write_durably(self._folder / FINISHED_FILE, json.dumps(_digests_of_rows(self._folder), indent=2).encode())


def finished_results(folder: Path, settings: Mapping[str, Any]) -> Results | None:
    """Return the rows of a finished run, or None if it is unfinished. Raises ConfigError for another run's folder.

    A run whose rows were modified counts as unfinished, so that they are restored from the journal.
    """
    try:
        finished = json.loads((folder / FINISHED_FILE).read_bytes())
    except FileNotFoundError, ValueError:
        return None
    _claim(folder / SETTINGS_FILE, settings)
    if finished != _digests_of_rows(folder):
        return None
    try:
        return read_results(folder)
    except ConfigError:
        return None  # the rows are in the format of another version of raflora


def _digests_of_rows(folder: Path) -> dict[str, str]:
    """Return the digests of the result files that exist, by file name."""
    paths = [folder / name for name in FILE_NAMES.values()]
    return {path.name: digest_of(path.read_bytes()) for path in paths if path.is_file()}


def _locked(folder: Path) -> StateLock:
    try:
        return lock_state_folder(folder)
    except StateInUse:
        raise StateInUse(
            f"{folder}: another process is executing this run; wait for it, or choose another results folder"
        ) from None


@contextmanager
def _with_recovery_advice(folder: Path) -> Iterator[None]:
    """Add advice to storage errors: delete the folder, because everything in it can be recomputed."""
    try:
        yield
    except (CorruptStore, UnknownBlob) as error:
        raise CorruptStore(f"{error}; this run cannot be resumed: delete {folder} and run again") from error


def _claim(file: Path, settings: Mapping[str, Any]) -> None:
    wanted = json.loads(json.dumps(settings))
    if not file.is_file():
        write_durably(file, json.dumps(wanted, indent=2, sort_keys=True).encode())
        return
    try:
        found = json.loads(file.read_bytes())
    except ValueError:
        raise ConfigError(f"{file}: not written by raflora; delete {file.parent}, or choose another folder") from None
    if found != wanted:
        key, before, now = _difference(found, wanted)
        raise ConfigError(
            f"{file.parent}: holds a run with other settings: {key} was {before}, now it is {now}; "
            "choose another results folder, or delete this one"
        )


def _difference(found: Any, wanted: Any, key: str = "") -> tuple[str, str, str]:
    """Return the first setting in which two runs differ, with both values."""
    if isinstance(found, dict) and isinstance(wanted, dict):
        for name in sorted(found.keys() | wanted.keys()):
            before = found.get(name)
            now = wanted.get(name)
            if before != now:
                return _difference(before, now, f"{key}.{name}" if key else name)
    return key, _brief(found), _brief(wanted)


def _brief(value: object) -> str:
    text = json.dumps(value)
    return text if len(text) <= _SHOWN_CHARS else f"{text[:_SHOWN_CHARS]}..."
