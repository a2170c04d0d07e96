"""Checks of this machine: versions, disk, model, data, GPU, an authority's folder. No network; nothing is changed.

What has to be written to be known (does a file last?) is written beside the rest and taken away again.
"""

import json
import os
import shutil
import sqlite3
import stat
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from raflora.cli.diagnosis.checks import Check, failed, ok, warning
from raflora.common.errors import ConfigError
from raflora.common.system.durable import is_disk_full
from raflora.common.text.formatting import human_bytes
from raflora.common.version import software_version
from raflora.worker.config import HUB_IDS, DataConfig, ModelConfig, WorkerConfig, nothing_at
from raflora.worker.distributed.accelerate_file import settled
from raflora.worker.distributed.launch import check_launch
from raflora.worker.readers.reading import FILE_KINDS, kind_of, read_rows
from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.tasks.data import columns_of
from raflora.worker.trainer.tasks.images.class_folders import holds_classes

WORKER_PACKAGES = ("torch", "transformers", "peft")
LITTLE_BYTES = 1 << 30
NO_BYTES = 64 << 20
CHILD_SECONDS = 120.0  # importing torch from a cold disk takes its time
_FIRST_BAD_SQLITE, _FIRST_GOOD_SQLITE = (3, 7, 0), (3, 51, 3)
_NETWORK_FILE_SYSTEMS = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "9p", "ceph", "lustre", "glusterfs", "gpfs", "beegfs", "afs", "fuse.sshfs"}
)
_READ_COLUMNS = ("text_column", "tokens_column", "prompt_column", "messages_column", "image_column", "feature_column")
_MOST_JSON_BYTES = 16 << 20  # of a file that has to be read whole for its first record
_WEIGHTS, _INDEX = "model.safetensors", "model.safetensors.index.json"
_TORCH = "import torch; c = torch.cuda; print(torch.__version__, c.is_available(), c.device_count())"
_OTHERS = stat.S_IRWXG | stat.S_IRWXO


def check_versions(role: str = "") -> Iterator[Check]:
    """Python, ours and the libraries' that a worker or coordinator needs; of nobody in particular: no more."""
    python = ".".join(map(str, sys.version_info[:3]))
    yield ok("versions", f"raflora {software_version()}, Python {python}, grpcio {version('grpcio')}")
    if role == "worker":
        yield _worker_packages()
    elif role == "coordinator":
        yield _sqlite(sqlite3.sqlite_version_info)


def _worker_packages() -> Check:
    found, missing = [], []
    for package in WORKER_PACKAGES:
        try:
            found.append(f"{package} {version(package)}")
        except PackageNotFoundError:
            missing.append(package)
    if missing:
        advice = 'install torch for your GPU first, then: pip install "raflora[worker]"'
        return failed("training libraries", f"{', '.join(missing)} not installed", advice)
    return ok("training libraries", ", ".join(found))


def _sqlite(found: tuple[int, ...]) -> Check:
    number = ".".join(map(str, found))
    if _FIRST_BAD_SQLITE <= found < _FIRST_GOOD_SQLITE:
        return ok(
            "SQLite",
            f"{number}; good for one writer, which is what a coordinator is: let no other program write to its journal",
        )
    return ok("SQLite", number)


def check_disk(name: str, folder: Path, mounts: str | None = None) -> Iterator[Check]:
    """Whether a folder keeps what is written to it; `mounts` as in /proc/self/mountinfo."""
    there = next((path for path in (folder.absolute(), *folder.absolute().parents) if path.exists()), Path("/"))
    if not there.is_dir():
        yield failed(name, f"{there} is a file, not a folder", f"name another {name}")
        return
    try:
        free_bytes = shutil.disk_usage(there).free
        _try_to_keep(there if there == folder.absolute() else None)
    except OSError as error:
        yield _disk_refusal(name, folder, error)
        return
    if not os.access(there, os.W_OK | os.X_OK):
        yield failed(name, f"{there} cannot be written to by this user", "give this user the folder, or name another")
        return
    kind = _file_system_of(there, _mountinfo() if mounts is None else mounts)
    is_new = "" if there == folder.absolute() else ", not there yet"
    room = f"{folder.absolute()}: {human_bytes(free_bytes)} free{is_new}"
    if free_bytes < NO_BYTES:
        yield failed(name, room, "make room, or name a folder on another disk")
    elif kind in _NETWORK_FILE_SYSTEMS:
        advice = "use a local disk: locks and fsync are not to be relied on across a network"
        yield warning(name, f"{room}, on a network file system ({kind})", advice)
    elif free_bytes < LITTLE_BYTES:
        yield warning(name, room, "that is little; adapters and checkpoints need room")
    else:
        yield ok(name, f"{room}{f' ({kind})' if kind else ''}")


def _try_to_keep(folder: Path | None) -> None:
    """Writes and fsyncs a file without a name, if there is a folder to do it in; it is gone when this returns."""
    if folder is None:
        return
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        file.write(b"\0" * 65_536)
        os.fsync(file.fileno())


def _disk_refusal(name: str, folder: Path, error: OSError) -> Check:
    if is_disk_full(error):
        return failed(name, f"{folder}: the disk is full", "make room, or name a folder on another disk")
    if isinstance(error, PermissionError):
        return failed(name, f"{folder} cannot be written to by this user", "give this user the folder, or name another")
    return failed(name, f"{folder}: nothing can be kept there: {error.strerror or error}", "look at the disk")


def _mountinfo() -> str:
    try:
        return Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def _file_system_of(folder: Path, mounts: str) -> str:
    """The type of the file system that a folder is on; empty if it cannot be told."""
    best, kind = -1, ""
    for line in mounts.splitlines():
        before, dash, after = line.partition(" - ")
        fields = before.split()
        if not dash or len(fields) < 5:
            continue
        place = Path(fields[4].replace("\\040", " "))
        if (folder == place or place in folder.parents) and len(place.parts) > best:
            best, kind = len(place.parts), after.split()[0]
    return kind


def check_script(script: str) -> Check:
    """Whether a site's own training code is there; it brings model and data."""
    if Path(script).is_file():
        return ok("script", f"{script} trains here")
    return failed("script", f"there is no file {Path(script).absolute()}", "correct trainer.script")


def check_model(config: ModelConfig) -> Check:
    """Whether the base model's files are there and can be read; a hub id is taken on trust."""
    folder = Path(config.path).expanduser()
    if not folder.is_dir():
        missing = f"{folder.absolute()}: there is no such folder"
        if _is_no_hub_id(config.path):
            return failed("model", missing, f"set model.path to the base model's folder; {HUB_IDS}")
        if not config.offline and _has_neighbours(folder):
            return warning(
                "model", f"{missing}, so {config.path} is taken for a hub id", "correct model.path if it is not"
            )
        if not config.offline:
            return ok(
                "model", f"{config.path} is no local folder, so a hub id: loaded from the hub, at the first start"
            )
        if not _is_cached(config):
            found = f"{config.path} is not in the local hub cache, and model.offline is set"
            return failed("model", found, f"as a folder: {nothing_at(config.path)}")
        return ok("model", f"{config.path} is no local folder, so a hub id: loaded from the local cache")
    try:
        files = [folder / name for name in _weights_in(folder)] + [folder / "config.json"]
        size_bytes = sum(path.stat().st_size for path in files)
        for path in files:
            path.open("rb").close()
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        found = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) else f"{folder / _INDEX}: {error!r}"
        return failed("model", found, f"the folder needs config.json and {_WEIGHTS} (or its shards and their index)")
    return ok("model", f"{folder}: {human_bytes(size_bytes)}")


def _is_cached(config: ModelConfig) -> bool:
    """Whether a hub model was ever downloaded here; true if nobody can tell."""
    try:
        from huggingface_hub import try_to_load_from_cache  # noqa: PLC0415 - comes with the training libraries
    except ImportError:
        return True
    try:
        return isinstance(try_to_load_from_cache(config.path, "config.json", revision=config.revision), str)
    except ValueError:  # a name that the hub gives to nothing
        return False


def _is_no_hub_id(path: str) -> bool:
    """Whether this can only be a path: a hub id is NAME or ORGANISATION/NAME."""
    return path.startswith((".", "/", "~")) or len(Path(path).parts) > 2 or Path(path).is_file()


def _has_neighbours(path: Path) -> bool:
    """Whether what is missing here has a folder that is not: a path mistyped, or a hub id beside a copy of another."""
    return len(path.parts) > 1 and path.parent.is_dir()


def _weights_in(folder: Path) -> Iterable[str]:
    if (folder / _WEIGHTS).exists() or not (folder / _INDEX).exists():
        return (_WEIGHTS,)
    index = json.loads((folder / _INDEX).read_text(encoding="utf-8"))
    return sorted(set(index["weight_map"].values()))


def check_data(config: DataConfig) -> Iterator[Check]:
    """Whether the data files are there and can be read; a hub data set's id is taken on trust."""
    for key, source in (("train", config.train), ("test", config.test)):
        if source:
            yield _data_source(f"data.{key}", source, config)


def _data_source(name: str, source: str, config: DataConfig) -> Check:
    path = Path(source).expanduser()
    if kind_of(path) not in FILE_KINDS and not path.exists():
        missing = f"{path.absolute()}: there is no such file or folder"
        if _is_no_hub_id(source):
            return failed(name, missing, f"set {name} to a file that ends in {', '.join(FILE_KINDS)}; {HUB_IDS}")
        if _has_neighbours(path):
            return warning(
                name, f"{missing}, so {source} is taken for a hub data set's id", f"correct {name} if it is not"
            )
        return ok(name, f"{source} is no local file, so a hub data set's id")
    try:
        if path.is_dir():
            if holds_classes(path, tables=FILE_KINDS):
                return ok(name, f"{path}: pictures in a folder for each class")
            advice = f"name a file that ends in {', '.join(FILE_KINDS)}, or a folder with a folder of pictures a class"
            return failed(name, f"{path} is a folder", advice)
        with path.open("rb") as file:
            is_empty = not file.read(1)
    except OSError as error:
        return failed(name, f"{path.absolute()}: {error.strerror}", f"set {name} to a file that this user can read")
    if is_empty:
        return failed(name, f"{path} is empty", f"set {name} to a file with records")
    return _columns(name, path, config)


def _columns(name: str, path: Path, config: DataConfig) -> Check:
    """Whether the file has a column that some kind of task reads; which task it will be, only the coordinator knows."""
    size, kind = path.stat().st_size, kind_of(path)
    if kind == ".parquet" or kind not in FILE_KINDS or (kind == ".json" and size > _MOST_JSON_BYTES):
        return ok(name, f"{path}: {human_bytes(size)}")  # its reader says the rest
    try:
        first = next(read_rows(path, columns_of(config)), None)
    except DataError as error:
        return failed(name, str(error), "mend the file")
    if first is None:
        return failed(name, f"{path} holds no records", f"set {name} to a file with records")
    columns = first.values.keys()
    if not columns:
        return ok(name, f"{path}: {human_bytes(size)}")
    wanted = {key: str(getattr(config, key)) for key in _READ_COLUMNS}
    named = [key for key in wanted if key in config.model_fields_set]  # by this site, not by default
    found = f"{path}: the columns are {', '.join(columns)}"
    if name == "data.train" and config.group_column not in (None, *columns):
        return failed(name, f"{found}, and none is called {config.group_column!r}", "correct data.group_column")
    missing = [f"{wanted[key]!r} (data.{key})" for key in named or wanted if wanted[key] not in columns]
    if not set(wanted.values()) & set(columns):
        is_title = any(first.is_named_here(column) for column in wanted.values())
        advice = "remove the rows above the columns' names" if is_title else "name your columns in [data]"
        return failed(name, f"{found}, and none is called {' or '.join(missing)}", advice)
    if named and missing:
        return warning(name, f"{found}, and none is called {' or '.join(missing)}", "correct [data] or the file")
    return ok(name, f"{path}: {human_bytes(size)}, columns {', '.join(columns)}")


def check_device(config: ModelConfig, python: str = sys.executable) -> Check:
    """Whether torch finds the device, asked in a process of its own; what the driver lists stands beside it."""
    if config.device == "cpu":
        return ok("device", "cpu, as the settings say")
    listed = _said_by(["nvidia-smi", "--query-gpu=name,memory.total", "--format=csv,noheader"])
    said = _said_by([python, "-c", _TORCH]).split()
    if len(said) != 3:
        return failed("device", "torch cannot be imported", f"{python} -c 'import torch' says why")
    torch, is_available, count = said[0], said[1] == "True", int(said[2])
    gpus = "; ".join(listed.splitlines())
    if is_available:
        wanted = int(config.device.partition(":")[2] or 0) if config.device.startswith("cuda") else 0
        if wanted >= count:
            return failed("device", f"{config.device}: torch finds {count} GPU(s): {gpus}", "set model.device")
        return ok("device", f"torch {torch} finds {count} GPU(s){f': {gpus}' if gpus else ''}")
    if gpus:
        advice = "install the build of torch for this GPU's driver (https://pytorch.org/get-started)"
        return failed("device", f"the driver lists {gpus}, but torch {torch} finds no GPU", advice)
    if config.device.startswith("cuda"):
        return failed("device", f"{config.device} is set, but there is no GPU", 'set model.device = "auto" or "cpu"')
    return warning("device", f"no GPU (torch {torch}): training runs on the CPU", "fine for small models")


def check_group(config: WorkerConfig) -> Check:
    """Whether the settings say, without contradiction, how a group of training processes is launched."""
    try:
        check_launch(config.launch)
        _, asked = settled(config)
    except ConfigError as error:
        return failed("launch", str(error), "`raflora docs several-gpus` says what can be set")
    whole = f" (DeepSpeed's stage {asked.zero_stage})" if asked.zero_stage else ""
    base = f"the whole base in each{whole}" if asked.sharding is None else "the base sharded over them"
    found = f"a group of processes, {base}"
    if asked.unknown:
        return warning(
            "launch", f"{found}; not known here: {', '.join(asked.unknown)}", "these keys do nothing: a slip?"
        )
    return ok("launch", f"{found}; whether it starts shows only at the worker's start")


def _said_by(command: list[str]) -> str:
    """What a program prints; empty if there is no such program or it fails."""
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=CHILD_SECONDS, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return done.stdout.strip() if done.returncode == 0 else ""


def check_private(
    name: str, paths: Mapping[str, Path], complain: Callable[[str, str, str], Check] = failed
) -> Iterator[Check]:
    """Whether secret files and folders are for their owner's eyes only; what is not there is passed over."""
    for what, path in paths.items():
        try:
            mode = stat.S_IMODE(path.stat().st_mode)
        except OSError:
            continue
        if mode & _OTHERS:
            wanted = "700" if path.is_dir() else "600"
            yield complain(name, f"others can get at {what}: {path} has mode {mode:o}", f"chmod {wanted} {path}")
