"""The paths in settings, and where they lead from another working directory or after their folder has moved."""

import glob
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from pathlib import Path
from typing import Any

# Where `raflora init` created this folder. Its settings have absolute paths, so that the file also works on its own.
LOCATION_FILE = ".created-in"
_STATE = "state_dir"
_AUTHORITY = "server.identity.folder"
_MAY_BE_NAMES = ("model.path", "data.train", "data.test", "privacy_ledger", "trainer.script")  # such as Hub IDs
_KEYS = (
    *(_STATE, _AUTHORITY, *_MAY_BE_NAMES, "export_dir", "adapter.spec", "adapter.initial", "tracking.tensorboard"),
    *("data.opt_out", "policy_file", "coordinator.join_token_file", "launch.accelerate_config", "turns.folder"),
    *("data.public_values", "data.personal_values", "data.questions"),
    *(f"{role}.tls.{name}_file" for role in ("server", "coordinator") for name in ("ca", "certificate", "key")),
)


def located_in_file(content: Mapping[str, Any], file: Path) -> dict[str, Any]:
    """Return a settings file's content with paths that hold in the working directory."""
    folder = file.resolve().parent
    paths = _paths_in(content)
    found = {}
    if (first := _first_location(folder, paths)) is not None:
        inside = {key: Path(path) for key, path in paths.items() if Path(path).is_relative_to(first)}
        found = {
            key: str(folder / path.relative_to(first))
            for key, path in inside.items()
            if first.is_relative_to(folder) or not path.is_relative_to(folder)  # else it was already corrected
        }
    if "data" in content and _has_run_only_in(folder, paths):
        found |= paths_from(folder, content)
    return with_paths(content, found)


def paths_from(folder: Path, content: Mapping[str, Any], moved: Callable[[str], str] = str) -> dict[str, str]:
    """Return the relative paths by their keys, made absolute from this folder. `moved` gives a path's place today."""
    relative = {key: path for key, path in _paths_in(content).items() if not path.startswith(("/", "~"))}
    found = {key: moved(str(folder.absolute() / path)) for key, path in relative.items()}
    return {key: path for key, path in found.items() if key not in _MAY_BE_NAMES or is_present(path)}


def located_in_state(content: Mapping[str, Any], state_dir: Path) -> dict[str, Any]:
    """Return the settings that a state folder stores, with the paths of the files that have moved together with it."""
    paths = _paths_in(content)
    earlier = Path(paths.get(_STATE, state_dir))
    found = {key: after_move(path, earlier=earlier, now=state_dir) for key, path in paths.items()}
    return with_paths(content, found | {_STATE: str(state_dir.absolute())})


def after_move(path: str, *, earlier: Path, now: Path) -> str:
    """Return where a file is if it has kept its place relative to a folder, and otherwise `path`."""
    if os.path.isabs(path) and not earlier.is_absolute() and is_present(path):  # its place cannot be known
        return path
    moved = os.path.abspath(now / os.path.relpath(path, earlier))
    return moved if is_present(moved) else path


def with_paths(content: Mapping[str, Any], paths: Mapping[str, str]) -> dict[str, Any]:
    """Return the settings with these values of their keys."""
    changed = deepcopy(dict(content))
    for key, path in paths.items():
        _section_of(changed, key)[key.rpartition(".")[2]] = path
    return changed


def is_present(path: str) -> bool:
    """Return whether a path names a file, a folder, a sheet of a file, or a pattern that matches."""
    path = os.path.expanduser(path)
    return os.path.exists(path) or os.path.isfile(path.rpartition("#")[0]) or any(glob.iglob(path, recursive=True))


def _first_location(folder: Path, paths: Mapping[str, str]) -> Path | None:
    """Return where a federation's folder was created. Without a record, a missing authority shows a move."""
    with suppress(OSError):
        if (first := Path(os.fsdecode((folder / LOCATION_FILE).read_bytes()))).is_absolute():
            return first
    authority = Path(paths.get(_AUTHORITY, ""))
    has_moved = authority.is_absolute() and not os.path.exists(authority) and os.path.isdir(folder / authority.name)
    return authority.parent if has_moved else None


def _has_run_only_in(folder: Path, paths: Mapping[str, str]) -> bool:
    """Return whether a worker's state is in this folder, and the working directory has neither state nor data."""
    state = paths.get(_STATE, "")
    train = paths.get("data.train", "")
    has_data_here = not train.startswith(("/", "~")) and is_present(train)
    return bool(state) and os.path.isdir(folder / state) and not os.path.exists(state) and not has_data_here


def _paths_in(content: Mapping[str, Any]) -> dict[str, str]:
    values = {key: _section_of(content, key).get(key.rpartition(".")[2]) for key in _KEYS}
    return {key: value for key, value in values.items() if value and isinstance(value, str)}


def _section_of(content: Any, key: str) -> Any:
    for name in key.split(".")[:-1]:
        content = content[name] if isinstance(content.get(name), dict) else {}
    return content
