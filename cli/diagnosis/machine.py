"""Offline checks of this machine: versions, disk, model, data, the GPU and its queue, and the secret files' modes.

Nothing is changed. The disk check writes a temporary file to test durability, and removes it again.
"""

import json
import os
import re
import shutil
import sqlite3
import stat
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from importlib.metadata import version
from pathlib import Path
from time import monotonic

from raflora.cli.diagnosis.checks import Check, failed, ok, warning
from raflora.cli.support.formatting import counted, human_seconds, plain
from raflora.cli.support.output import installed_version
from raflora.common.errors import ConfigError
from raflora.common.system.durable import is_disk_full
from raflora.common.system.environment import current_environment
from raflora.common.text.formatting import human_bytes
from raflora.common.version import software_version
from raflora.worker.agent.gpu_sharing.devices import Device, devices_of
from raflora.worker.agent.gpu_sharing.queue import Claim
from raflora.worker.config import HUB_IDS, DataConfig, ModelConfig, WorkerConfig, not_found_hint
from raflora.worker.data.columns.alignment import aligned
from raflora.worker.data.loading import columns_of, sources_of
from raflora.worker.data.source import Layout, Source
from raflora.worker.device.hardware import UNTESTED_KINDS, GpuSystem, install_advice, install_command, l4t_release
from raflora.worker.distributed.accelerate_file import apply_launch_options
from raflora.worker.distributed.launch import check_launch
from raflora.worker.readers.folders import is_pattern
from raflora.worker.readers.reading import FILE_KINDS, file_of, kind_of
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state.split_rule import read_rule
from raflora.worker.trainer.out_of_memory import is_out_of_memory

WORKER_PACKAGES = ("torch", "transformers", "peft")
LOW_DISK_BYTES = 1 << 30
MIN_DISK_BYTES = 64 << 20
CHILD_SECONDS = 120.0  # importing torch with a cold disk cache is slow
_FIRST_BAD_SQLITE = (3, 7, 0)
_FIRST_GOOD_SQLITE = (3, 51, 3)
_NETWORK_FILE_SYSTEMS = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "9p", "ceph", "lustre", "glusterfs", "gpfs", "beegfs", "afs", "fuse.sshfs"}
)
_READ_COLUMNS = (
    "text_column",
    "tokens_column",
    "prompt_column",
    "messages_column",
    "image_column",
    "feature_column",
    "audio_column",
    "chosen_column",
)
_MOST_JSON_BYTES = 16 << 20  # a .json file must be read completely to get its first record
_WEIGHTS = "model.safetensors"
_INDEX = "model.safetensors.index.json"
_OTHER_GPUS = f"Apple GPUs need PyPI's torch on macOS, and Intel GPUs need: {install_command('xpu')}"
_OTHERS = stat.S_IRWXG | stat.S_IRWXO


def check_versions(role: str = "") -> Iterator[Check]:
    """Report the versions of raflora, Python and gRPC and, if a role is given, of the libraries that it needs."""
    python = ".".join(map(str, sys.version_info[:3]))
    yield ok("versions", f"raflora {software_version()}, Python {python}, grpcio {version('grpcio')}")
    if role == "worker":
        yield _worker_packages()
    elif role == "coordinator":
        yield _sqlite(sqlite3.sqlite_version_info)


def _worker_packages() -> Check:
    found = {package: installed_version(package) for package in WORKER_PACKAGES}
    if missing := [package for package, number in found.items() if not number]:
        advice = 'install torch for your GPU first, then: pip install "raflora[worker]"'
        return failed("training libraries", f"{', '.join(missing)} not installed", advice)
    return ok("training libraries", ", ".join(map(" ".join, found.items())))


def _sqlite(found: tuple[int, ...]) -> Check:
    number = ".".join(map(str, found))
    if _FIRST_BAD_SQLITE <= found < _FIRST_GOOD_SQLITE:
        return ok(
            "SQLite",
            f"{number}; safe with the coordinator as the only writer, so no other program may write to the journal",
        )
    return ok("SQLite", number)


def check_disk(name: str, folder: Path, mounts: str | None = None) -> Iterator[Check]:
    """Check that a folder can store files durably. `mounts` has the format of /proc/self/mountinfo."""
    existing = next((path for path in (folder.absolute(), *folder.absolute().parents) if path.exists()), Path("/"))
    if not existing.is_dir():
        yield failed(name, f"{existing} is a file, not a folder", f"choose another {name}")
        return
    try:
        free_bytes = shutil.disk_usage(existing).free
        if existing == folder.absolute():
            with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
                file.write(b"\0" * 65_536)
                os.fsync(file.fileno())
    except OSError as error:
        yield _disk_error(name, folder, error)
        return
    if not os.access(existing, os.W_OK | os.X_OK):
        yield failed(name, f"{existing} is not writable by this user", "grant write access, or choose another folder")
        return
    kind = _file_system_of(existing, _mountinfo() if mounts is None else mounts)
    is_new = "" if existing == folder.absolute() else ", not created yet"
    space = f"{folder.absolute()}: {human_bytes(free_bytes)} free{is_new}"
    if free_bytes < MIN_DISK_BYTES:
        yield failed(name, space, "free disk space, or choose a folder on another disk")
    elif kind in _NETWORK_FILE_SYSTEMS:
        advice = "use a local disk: locks and fsync are unreliable over a network"
        yield warning(name, f"{space}, on a network file system ({kind})", advice)
    elif free_bytes < LOW_DISK_BYTES:
        yield warning(name, space, "disk space is low; adapters and checkpoints may need more")
    else:
        yield ok(name, f"{space}{f' ({kind})' if kind else ''}")


def _disk_error(name: str, folder: Path, error: OSError) -> Check:
    if is_disk_full(error):
        return failed(name, f"{folder}: the disk is full", "free disk space, or choose a folder on another disk")
    if isinstance(error, PermissionError):
        return failed(name, f"{folder} is not writable by this user", "grant write access, or choose another folder")
    return failed(name, f"{folder}: cannot store files: {error.strerror or error}", "check the disk")


def _mountinfo() -> str:
    try:
        return Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def _file_system_of(folder: Path, mounts: str) -> str:
    """Return the type of the file system that contains the folder, or "" if it is unknown."""
    best = -1
    kind = ""
    for line in mounts.splitlines():
        before, dash, after = line.partition(" - ")
        fields = before.split()
        if not dash or len(fields) < 5:
            continue
        mount = Path(fields[4].replace("\\040", " "))
        if (folder == mount or mount in folder.parents) and len(mount.parts) > best:
            best = len(mount.parts)
            kind = after.split()[0]
    return kind


def check_script(script: str) -> Check:
    """Check that the custom training script exists. The script provides its own model and data."""
    if Path(script).is_file():
        return ok("script", f"{script} is the training script")
    return failed("script", f"there is no file {Path(script).absolute()}", "correct trainer.script")


def check_model(config: ModelConfig) -> Check:
    """Check that the base model's files exist and are readable. A Hub ID is not verified online."""
    folder = Path(config.path).expanduser()
    if not folder.is_dir():
        missing = f"{folder.absolute()}: there is no such folder"
        if _is_no_hub_id(config.path):
            return failed("model", missing, f"set model.path to the base model's folder; {HUB_IDS}")
        if not config.offline and _parent_exists(folder):
            return warning(
                "model", f"{missing}, so {config.path} is treated as a Hub ID", "correct model.path if it is not one"
            )
        if not config.offline:
            return ok(
                "model", f"{config.path} is not a local folder, so it is downloaded from the Hub at the first start"
            )
        if not is_cached(config):
            found = f"{config.path} is not in the local Hub cache, and model.offline is set"
            return failed("model", found, f"if it is meant as a folder: {not_found_hint(config.path)}")
        return ok("model", f"{config.path} is not a local folder, so it is loaded from the local Hub cache")
    try:
        files = [folder / name for name in _weights_in(folder)] + [folder / "config.json"]
        size_bytes = sum(path.stat().st_size for path in files)
        for path in files:
            path.open("rb").close()
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        found = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) else f"{folder / _INDEX}: {error!r}"
        return failed("model", found, f"the folder needs config.json and {_WEIGHTS} (or its shards and their index)")
    return ok("model", f"{folder}: {human_bytes(size_bytes)}")


def is_cached(config: ModelConfig) -> bool:
    """Return whether the Hub model is in the local cache."""
    from huggingface_hub import try_to_load_from_cache  # noqa: PLC0415 - slow to import

    try:
        return isinstance(try_to_load_from_cache(config.path, "config.json", revision=config.revision), str)
    except ValueError:  # not a valid Hub ID
        return False


def _is_no_hub_id(path: str) -> bool:
    """Return whether the string can only be a path. A Hub ID has the form NAME or ORGANIZATION/NAME."""
    return path.startswith((".", "/", "~")) or len(Path(path).parts) > 2 or Path(path).is_file()


def _parent_exists(path: Path) -> bool:
    """Return whether the missing path's parent exists: either a typo, or a Hub ID next to a copy of another model."""
    return len(path.parts) > 1 and path.parent.is_dir()


def _weights_in(folder: Path) -> Iterable[str]:
    if (folder / _WEIGHTS).exists() or not (folder / _INDEX).exists():
        return (_WEIGHTS,)
    index = json.loads((folder / _INDEX).read_text(encoding="utf-8"))
    return sorted(set(index["weight_map"].values()))


def check_data(config: DataConfig, state_dir: Path | None = None) -> Iterator[Check]:
    """Check that the data files exist and are readable. A Hub dataset ID is not verified."""
    rule = None
    try:
        rule = read_rule(state_dir) if state_dir and state_dir.is_dir() else None
    except DataError as error:
        yield failed("split", str(error), "restore the file")
    for key, source in zip(("data.train", "data.test"), sources_of(config, rule=rule), strict=True):
        if source and (source.path.is_dir() or is_pattern(source.path)):
            yield from _data_folder(key, source, config)
        elif source:
            yield _data_source(key, source.name, config)


def _data_folder(name: str, source: Source, config: DataConfig) -> Iterator[Check]:
    try:
        yield ok(name, f"{source.path}: {source.description}")
        yield from (warning(name, note) for note in (*source.notes, *source.warnings))
        if source.files and next(source.rows(columns_of(config)), None) is None:
            yield failed(name, f"{source.path} contains no records", f"set {name} to files with records")
        elif source.layout is Layout.PARTS:
            yield _columns(name, max(source.files, key=lambda file: file.stat().st_size), config)
    except DataError as error:
        yield failed(name, str(error), f"correct {name} or its files")


def _data_source(name: str, source: str, config: DataConfig) -> Check:
    path = Path(source).expanduser()
    if kind_of(path) not in FILE_KINDS and not path.exists():
        missing = f"{path.absolute()}: there is no such file or folder"
        if _is_no_hub_id(source):
            return failed(name, missing, f"set {name} to a file that ends in {', '.join(FILE_KINDS)}; {HUB_IDS}")
        if _parent_exists(path):
            return warning(
                name, f"{missing}, so {source} is treated as a Hub dataset ID", f"correct {name} if it is not one"
            )
        return ok(name, f"{source} is not a local file, so it is treated as a Hub dataset ID")
    try:
        with file_of(path).open("rb") as file:
            is_empty = not file.read(1)
    except OSError as error:
        return failed(name, f"{path.absolute()}: {error.strerror}", f"set {name} to a file that this user can read")
    if is_empty:
        return failed(name, f"{path} is empty", f"set {name} to a file with records")
    return _columns(name, path, config)


def _columns(name: str, path: Path, config: DataConfig) -> Check:
    """Check that the file has an input column for at least one task. Only the coordinator knows the actual task."""
    size = file_of(path).stat().st_size
    kind = kind_of(path)
    if kind == ".parquet" or (kind == ".json" and size > _MOST_JSON_BYTES):
        return ok(name, f"{path}: {human_bytes(size)}")  # the worker's data reader validates the contents
    try:
        first = next(Source(str(path)).rows(columns_of(config)), None)
    except DataError as error:
        return failed(name, str(error), "fix the file")
    if first is None:
        return failed(name, f"{path} contains no records", f"set {name} to a file with records")
    may_differ = path != Path(config.train).expanduser()  # a part or a test file may have a layout of its own
    if may_differ and config.label_column not in first.values:
        first = aligned(first, config)
        if config.messages_column in first.values:
            return ok(name, f"{path}: {human_bytes(size)}, conversations")
    columns = first.values.keys()
    if not columns:
        return ok(name, f"{path}: {human_bytes(size)}")
    wanted = {key: str(getattr(config, key)) for key in _READ_COLUMNS}
    named = [key for key in wanted if key in config.model_fields_set]  # set explicitly, not by default
    found = f"{path}: the columns are {', '.join(columns)}"
    if name == "data.train" and config.group_column not in (None, *columns):
        return failed(name, f"{found}, and none is called {config.group_column!r}", "correct data.group_column")
    missing = [f"{wanted[key]!r} (data.{key})" for key in named or wanted if wanted[key] not in columns]
    if not set(wanted.values()) & set(columns):
        is_title = any(first.is_named_here(column) for column in wanted.values())
        advice = "remove the rows above the header row" if is_title else "set your column names in [data]"
        return failed(name, f"{found}, and none is called {' or '.join(missing)}", advice)
    if named and missing:
        return warning(name, f"{found}, and none is called {' or '.join(missing)}", "correct [data] or the file")
    return ok(name, f"{path}: {human_bytes(size)}, columns {', '.join(columns)}")


def check_device(config: ModelConfig, python: str = sys.executable, root: Path = Path("/")) -> Check:
    """Check in a subprocess that torch computes on the device, and otherwise name the build that would.

    `root` is the folder that holds etc/ and dev/.
    """
    if config.device == "cpu":
        return ok("device", "cpu, as configured")
    kind, _, number = config.device.partition(":")
    gpus = "; ".join(_nvidia_smi("name,memory.total"))
    lines, status = _run([python, "-P", "-m", "raflora.worker.trainer.device_check", config.device])
    if not lines or len(lines[0].split()) != 3:
        return failed("device", "torch cannot be imported", f"run {python} -c 'import torch' to see the error")
    torch, _, count = lines[0].split()
    system = _gpu_system(int(number or 0), root)
    if int(count):
        if int(number or 0) >= int(count):
            return failed("device", f"{config.device}: torch finds {count} GPU(s): {gpus}", "set model.device")
        found = f"torch {torch} finds {count} GPU(s){f': {gpus}' if gpus else ''}"
        return _computation(found, lines[1:], status, system)
    if kind in UNTESTED_KINDS:
        return failed("device", f"{config.device} is set, but torch {torch} finds no such GPU", _OTHER_GPUS)
    if gpus or system.l4t or system.is_amd:
        listed = (
            f"the driver lists {gpus}" if gpus else f"this machine has {'a Jetson' if system.l4t else 'an AMD'} GPU"
        )
        # Many desktops have an integrated AMD GPU that nobody means to train on.
        complain = warning if system.is_amd and kind == "auto" else failed
        return complain("device", f"{listed}, but torch {torch} finds no GPU", install_advice(system))
    if kind == "cuda":
        return failed("device", f"{config.device} is set, but there is no GPU", 'set model.device = "auto" or "cpu"')
    advice = 'fine for small models; to try an Apple or Intel GPU (untested), set model.device = "mps" or "xpu"'
    return warning("device", f"no GPU (torch {torch}): training runs on the CPU", advice)


def _computation(found: str, lines: list[str], status: int, system: GpuSystem) -> Check:
    """Judge the lines in which `device_check` names the GPU's type and the error of its computation."""
    kind, *errors = lines or [""]
    if status or errors:
        why = errors[0] if errors else f"the process ended with status {status}"
        advice = _OTHER_GPUS if kind in UNTESTED_KINDS else install_advice(system)
        if is_out_of_memory(RuntimeError(why)):
            advice = "stop the other processes that use the GPU's memory"
        return failed("device", f"{found}, but cannot compute there: {why}", advice)
    if kind in UNTESTED_KINDS:
        return warning("device", f"{found}; {kind} is untested", "run `raflora doctor --self-test`")
    return ok("device", f"{found}; a test computation is correct")


def _gpu_system(index: int, root: Path) -> GpuSystem:
    """Return what the system knows about a GPU. Old drivers reject a query that includes the compute capability."""
    capabilities = re.findall(r"^(\d+)\.(\d+)$", "\n".join(_nvidia_smi("compute_cap")), re.MULTILINE)
    capability = capabilities[index] if index < len(capabilities) else None
    driver = re.match(r"\d+(?=\.)", "".join(_nvidia_smi("driver_version")))
    try:
        l4t = l4t_release((root / "etc/nv_tegra_release").read_text(encoding="ascii", errors="replace"))
    except OSError:
        l4t = 0
    return GpuSystem(
        capability=(int(capability[0]), int(capability[1])) if capability else None,
        driver=int(driver[0]) if driver else 0,
        l4t=l4t,
        is_amd=not driver and (root / "dev/kfd").exists(),
    )


def _nvidia_smi(fields: str) -> list[str]:
    lines, status = _run(["nvidia-smi", f"--query-gpu={fields}", "--format=csv,noheader"])
    return [] if status else lines


def check_group(config: WorkerConfig) -> Check:
    """Check that the multi-GPU launch settings are consistent."""
    try:
        check_launch(config.launch)
        _, options = apply_launch_options(config)
    except ConfigError as error:
        return failed("launch", str(error), "see `raflora docs multi-gpu` for the supported settings")
    stage = f" (DeepSpeed stage {options.zero_stage})" if options.zero_stage else ""
    base = f"the full base model in each process{stage}" if options.sharding is None else "a sharded base model"
    found = f"multi-GPU training with {base}"
    if options.unknown:
        return warning(
            "launch", f"{found}; unknown keys: {', '.join(options.unknown)}", "these keys are ignored; check for typos"
        )
    return ok("launch", f"{found}; the launch itself is tested only when the worker starts")


def _run(command: list[str]) -> tuple[list[str], int]:
    """Return a program's output lines and exit status. A program that is missing or hangs has no lines and status 1."""
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, env=current_environment(), timeout=CHILD_SECONDS, check=False
        )
    except OSError, subprocess.TimeoutExpired:
        return [], 1
    return done.stdout.strip().splitlines(), done.returncode


def check_private(
    name: str, paths: Mapping[str, Path], complain: Callable[[str, str, str], Check] = failed
) -> Iterator[Check]:
    """Check that secret files and folders are accessible only to their owner. Missing paths are skipped."""
    for what, path in paths.items():
        try:
            mode = stat.S_IMODE(path.stat().st_mode)
        except OSError:
            continue
        if mode & _OTHERS:
            wanted = "700" if path.is_dir() else "600"
            yield complain(name, f"other users can access {what}: {path} has mode {mode:o}", f"chmod {wanted} {path}")


async def check_gpu_sharing(config: WorkerConfig) -> list[Check]:
    """Return one check per time-shared device, or none if time-sharing does not apply."""
    return [_check(device) for device in await devices_of(config)]


def _check(device: Device) -> Check:
    folder = device.queue.folder
    existing = next(path for path in (folder, *folder.parents) if path.exists())
    if not os.access(existing, os.W_OK | os.X_OK):
        found = f"{device.name}: {existing} is not writable by this user, so GPU time-sharing is disabled"
        return warning("turns", found, "set turns.folder to a folder shared by all workers on this device")
    return ok("turns", _describe_usage(device, monotonic()))


def _describe_usage(device: Device, now: float) -> str:
    holder = device.queue.holder()
    waiting = device.queue.waiting()
    if holder is None:
        return f"{device.name}: not in use"
    usage = f"{device.name}: in use by {_worker(holder)} for {human_seconds(now - holder.since)}"
    if not waiting:
        return f"{usage}; no workers waiting"
    waits = (f"{_worker(claim)} for {human_seconds(now - claim.since)}" for claim in waiting)
    return f"{usage}; {counted(len(waiting), 'worker')} waiting: {', '.join(waits)}"


def _worker(claim: Claim) -> str:
    federation = f"federation {plain(claim.federation)}, " if claim.federation else ""
    return f"the worker in {plain(claim.worker)} ({federation}process {claim.pid})"
