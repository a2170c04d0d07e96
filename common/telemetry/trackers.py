"""Experiment tracking with TensorBoard, MLflow and Weights & Biases: the settings and one writer thread per library.

Each process configures its own tracking. Its peer can neither request it nor see it.

Tracking never blocks, slows or breaks a run. A library failure is logged once and its metrics are dropped. Metrics
that arrive faster than they can be written are dropped and counted. A library receives only the metrics, their steps
and the settings named here. Where possible, its automatic data collection (host name, system load, source code,
console output) and its telemetry are disabled.
"""

import contextlib
import json
import logging
import math
import queue
import re
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import urlsplit

import structlog
from pydantic import Field

from raflora.common.errors import ConfigError, RafloraError
from raflora.common.settings import Section, quiet_trackers
from raflora.common.system.durable import write_durably

MAX_WAITING = 10_000  # queued entries, each with a few metrics
MAX_NAMES = 1000  # distinct metric names, so that a source of metrics cannot add new ones without limit
_MAX_BATCH = 500  # metrics per MLflow call; MLflow accepts 1000
CLOSE_SECONDS = 20.0  # for all libraries together; importing one takes seconds
_RUNS = "tracking.json"
_LONGEST_NAME = 200
_LONGEST_CAUSE = 600  # characters quoted from an MLflow error, which explains how a folder can still be used
_INVALID_CHARS = re.compile(r"[^A-Za-z0-9_./ -]")
_RUNS_LOCK = threading.Lock()  # guards the file of run ids, which every library's thread writes to
_USER = re.compile(r"//[^/@\s]*@")
_HOW_TO_INSTALL = 'pip install "raflora[tracking]"'

log = structlog.get_logger()


class TrackingConfig(Section):
    """Experiment trackers that receive the metrics. Install their libraries with pip install "raflora[tracking]"."""

    tensorboard: Path | None = None
    """Folder for event files; view them with `tensorboard --logdir FOLDER`. Nothing leaves this machine."""
    mlflow: str = ""
    """HTTP(S) URL of an MLflow server, or a database URI (sqlite:///runs.db) with the full `mlflow` package."""
    wandb: str = Field(default="", pattern=r"^([A-Za-z0-9_.-]+/)?[A-Za-z0-9_.-]*$")
    """Weights & Biases project, as PROJECT or ENTITY/PROJECT. Uses the API key stored by `wandb login`."""
    run_name: str = Field(default="", max_length=100)
    """Name of the run in the trackers. Default: the federation's name, or a worker's own name."""

    @property
    def is_used(self) -> bool:
        """Whether any tracker is configured."""
        return self.tensorboard is not None or bool(self.mlflow or self.wandb)


@dataclass(frozen=True)
class Run:
    """The run to track."""

    project: str  # the federation's name
    name: str
    folder: Path  # stores the run ids, so that a restart resumes the same run
    settings: Mapping[str, str] = field(default_factory=dict)  # logged as the run's parameters


class Sink(Protocol):
    """A run in one tracking library. An exception disables this sink and affects nothing else."""

    def log(self, step: int, values: Mapping[str, float]) -> None:
        """Log the metrics of one step."""

    def close(self) -> None:
        """Flush buffered metrics and finish the run."""


def destinations(config: TrackingConfig) -> tuple[str, ...]:
    """Describe where metrics are sent, with passwords removed."""
    found = []
    if config.tensorboard is not None:
        found.append(f"TensorBoard in {config.tensorboard} (this machine)")
    if config.mlflow:
        found.append(f"MLflow at {_without_password(config.mlflow)}")
    if config.wandb:
        found.append(f"Weights & Biases, project {config.wandb}")
    return tuple(found)


def leaves_this_machine(config: TrackingConfig) -> bool:
    """Return whether any tracker sends metrics to another machine."""
    return bool(config.wandb) or (bool(config.mlflow) and not _is_local(config.mlflow))


def check_installed(config: TrackingConfig) -> None:
    """Raise ConfigError if a configured library is not installed. Imports the libraries, which can take seconds."""
    for name, is_wanted, load in (
        ("tensorboard", config.tensorboard is not None, _load_tensorboard),
        ("mlflow", bool(config.mlflow), _load_mlflow),
        ("wandb", bool(config.wandb), _load_wandb),
    ):
        if is_wanted:
            try:
                load()
            except ImportError as error:
                raise ConfigError(f"tracking.{name} is set, but {error.name} is missing; {_HOW_TO_INSTALL}") from None
    if config.mlflow and _is_local(config.mlflow):
        _check_store(config.mlflow)


def _check_store(uri: str) -> None:
    """Raise ConfigError if MLflow cannot open a local store. The supported stores depend on its version."""
    client, _, _ = _load_mlflow()
    try:
        client(tracking_uri=uri).search_experiments(max_results=1)
    except ImportError as error:
        raise ConfigError(
            f"tracking.mlflow: {uri} needs the full MLflow package ({error.name} is missing): pip install mlflow"
        ) from None
    except Exception as error:  # MLflow's stores raise many different exceptions
        raise ConfigError(
            f"tracking.mlflow: {uri} cannot be opened: {str(error)[:_LONGEST_CAUSE]}; use a server URL, "
            "or a database URI such as sqlite:///runs.db with the full MLflow package (pip install mlflow)"
        ) from None


class Trackers:
    """The sinks of one run, each with its own thread. `note` never blocks and never raises."""

    def __init__(self, open_sinks: Sequence[tuple[str, Callable[[], Sink]]]) -> None:
        self._names: set[str] = set()
        self._names_dropped = 0
        self._feeders = [_SinkFeeder(name, open_sink) for name, open_sink in open_sinks]

    @classmethod
    def of(cls, config: TrackingConfig, run: Run) -> Trackers:
        """Create the configured trackers. Usually there are none, which costs nothing."""
        sinks: list[tuple[str, Callable[[], Sink]]] = []
        if config.tensorboard is not None:
            folder = config.tensorboard
            sinks.append(("tensorboard", lambda: _TensorBoard(folder / run.name)))
        if config.mlflow:
            sinks.append(("mlflow", lambda: _MLflow(config.mlflow, run)))
        if config.wandb:
            sinks.append(("wandb", lambda: _WandB(config.wandb, run)))
        return cls(sinks)

    @property
    def dropped(self) -> int:
        """The number of entries dropped from a full queue, plus the values dropped because of MAX_NAMES."""
        return self._names_dropped + sum(feeder.dropped for feeder in self._feeders)

    def note(self, step: int, values: Mapping[str, float]) -> None:
        """Queue the metrics of one step, skipping values that are not finite."""
        if not self._feeders:
            return
        finite = {self._sanitize(name): float(value) for name, value in values.items() if math.isfinite(value)}
        finite.pop("", None)
        if finite:
            for feeder in self._feeders:
                feeder.take(step, finite)

    def _sanitize(self, name: str) -> str:
        """Sanitize a metric name for all libraries. Returns "" for a new name beyond MAX_NAMES."""
        plain = _INVALID_CHARS.sub("_", name)[:_LONGEST_NAME].replace("..", "__").strip("/ ")
        if plain not in self._names:
            if len(self._names) >= MAX_NAMES:
                self._names_dropped += 1
                return ""
            self._names.add(plain)
        return plain

    def close(self, timeout_seconds: float = CLOSE_SECONDS) -> None:
        """Wait for queued metrics to be written, for at most `timeout_seconds` across all libraries."""
        until = time.monotonic() + timeout_seconds
        for feeder in self._feeders:
            feeder.finish()
        for feeder in self._feeders:
            feeder.wait(until - time.monotonic())
        if self.dropped or any(feeder.is_busy for feeder in self._feeders):
            waiting = sum(feeder.still_waiting for feeder in self._feeders)
            log.warning("tracking is incomplete", dropped=self.dropped, still_waiting=waiting)


class _SinkFeeder:
    """A queue and a thread that feed one library, so that a slow or failed library does not delay the others."""

    def __init__(self, name: str, open_sink: Callable[[], Sink]) -> None:
        self._name = name
        self._open_sink = open_sink
        self._waiting: queue.Queue[tuple[int, Mapping[str, float]] | None] = queue.Queue(MAX_WAITING)
        self._is_over = threading.Event()  # set when no more entries will be queued
        self.dropped = 0
        self._thread = threading.Thread(target=self._drain, name=f"tracking {name}", daemon=True)
        self._thread.start()

    @property
    def is_busy(self) -> bool:
        """Whether the thread is still running. It stops when the library fails."""
        return self._thread.is_alive()

    @property
    def still_waiting(self) -> int:
        """The number of entries still in the queue."""
        return sum(note is not None for note in tuple(self._waiting.queue)) if self.is_busy else 0

    def take(self, step: int, values: Mapping[str, float]) -> None:
        """Queue the metrics, or drop them if the queue is full."""
        if not self.is_busy:
            return
        try:
            self._waiting.put_nowait((step, values))
        except queue.Full:
            self.dropped += 1

    def finish(self) -> None:
        """Signal that no more entries will be queued."""
        self._is_over.set()
        with contextlib.suppress(queue.Full):  # with a full queue, the thread needs no wake-up
            self._waiting.put_nowait(None)

    def wait(self, timeout_seconds: float) -> None:
        """Wait until the library has received all entries. If it hangs, its thread exits with the process."""
        self._thread.join(max(0.0, timeout_seconds))

    def _drain(self) -> None:
        try:
            sink = self._open_sink()
            for step, values in self._entries():
                sink.log(step, values)
            sink.close()
        except Exception as error:
            # The libraries raise arbitrary exceptions, including network errors. None may affect the run.
            why = _USER.sub("//", f"{type(error).__name__}: {error}")[:500]
            log.warning("tracking has ended", library=self._name, why=why)

    def _entries(self) -> Iterator[tuple[int, Mapping[str, float]]]:
        """Yield entries in order until the queue is empty and `finish` has been called."""
        while not (self._is_over.is_set() and self._waiting.empty()):
            note = self._waiting.get()
            if note is not None:
                yield note


class _TensorBoard:
    def __init__(self, folder: Path) -> None:
        self._event, self._summary, writer = _load_tensorboard()
        self._writer = writer(str(folder))

    def log(self, step: int, values: Mapping[str, float]) -> None:
        scalars = [self._summary.Summary.Value(tag=name, simple_value=value) for name, value in values.items()]
        summary = self._summary.Summary(value=scalars)
        self._writer.add_event(self._event.Event(wall_time=time.time(), step=step, summary=summary))
        self._writer.flush()  # keep a live dashboard up to date

    def close(self) -> None:
        self._writer.close()


class _MLflow:
    def __init__(self, uri: str, run: Run) -> None:
        client, self._metric, param = _load_mlflow()
        self._client = client(tracking_uri=uri)
        place = f"mlflow {_without_password(uri)}"
        self._run_id = _runs_in(run.folder).get(place, "")
        if not self._run_id:
            known = self._client.get_experiment_by_name(run.project)
            experiment = known.experiment_id if known else self._client.create_experiment(run.project)
            self._run_id = self._client.create_run(experiment, run_name=run.name).info.run_id
            self._client.log_batch(self._run_id, params=[param(*pair) for pair in run.settings.items()])
            _keep_run(run.folder, place, self._run_id)

    def log(self, step: int, values: Mapping[str, float]) -> None:
        at = int(time.time() * 1000)
        metrics = [self._metric(*pair, at, step) for pair in values.items()]
        for begin in range(0, len(metrics), _MAX_BATCH):
            self._client.log_batch(self._run_id, metrics=metrics[begin : begin + _MAX_BATCH])

    def close(self) -> None:
        self._client.set_terminated(self._run_id)


class _WandB:
    def __init__(self, place: str, run: Run) -> None:
        wandb = _load_wandb()
        entity, _, project = place.rpartition("/")
        run_id = _runs_in(run.folder).get(f"wandb {place}", "") or secrets.token_hex(4)
        quiet = {"x_disable_stats": True, "x_disable_meta": True, "x_disable_machine_info": True}
        quiet["x_save_requirements"] = False
        self._run: Any = wandb.init(
            entity=entity or None,
            project=project or run.project,
            name=run.name,
            id=run_id,
            resume="allow",
            config=dict(run.settings),
            dir=str(run.folder),
            reinit="create_new",
            settings=wandb.Settings(
                console="off", disable_git=True, disable_code=True, save_code=False, silent=True, host="", **quiet
            ),
        )
        _keep_run(run.folder, f"wandb {place}", run_id)

    def log(self, step: int, values: Mapping[str, float]) -> None:
        self._run.log(dict(values), step=step)

    def close(self) -> None:
        self._run.finish()


def _load_tensorboard() -> tuple[Any, Any, Any]:
    from tensorboard.compat.proto import event_pb2, summary_pb2  # noqa: PLC0415 - optional dependency
    from tensorboard.summary.writer.event_file_writer import EventFileWriter  # noqa: PLC0415

    return event_pb2, summary_pb2, EventFileWriter


def _load_mlflow() -> tuple[Any, Any, Any]:
    quiet_trackers()
    logging.getLogger("urllib3").setLevel(logging.ERROR)  # it warns on every retry; we log a lost server once
    from mlflow import MlflowClient  # noqa: PLC0415 - optional dependency, slow to import
    from mlflow.entities import Metric, Param  # noqa: PLC0415

    return MlflowClient, Metric, Param


def _load_wandb() -> Any:
    quiet_trackers()
    import wandb  # noqa: PLC0415 - optional dependency

    return wandb


def _is_local(uri: str) -> bool:
    """Return whether an MLflow URI is local: a path, a file or a SQLite database. Anything else is a server."""
    parts = urlsplit(uri)
    if not parts.scheme:
        return not uri.startswith("databricks")
    return parts.scheme in ("file", "sqlite") and not parts.hostname


def _runs_in(folder: Path) -> dict[str, str]:
    """Return the stored run id for each destination. If the file is unreadable, new runs are started."""
    try:
        kept = json.loads((folder / _RUNS).read_text(encoding="utf-8"))
    except OSError, ValueError:
        return {}
    return {str(place): str(run) for place, run in kept.items()} if isinstance(kept, dict) else {}


def _keep_run(folder: Path, place: str, run_id: str) -> None:
    try:
        with _RUNS_LOCK:
            content = json.dumps({**_runs_in(folder), place: run_id}, indent=2)
            write_durably(folder / _RUNS, content.encode())
    except (OSError, RafloraError) as error:
        log.warning("a restart will begin a new run", place=place, why=str(error))


def _without_password(uri: str) -> str:
    parts = urlsplit(uri)
    if not parts.hostname:
        return uri
    port = f":{parts.port}" if parts.port else ""
    return parts._replace(netloc=f"{parts.hostname}{port}", query="").geturl()
