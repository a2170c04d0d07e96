"""Which settings belong to a state folder, so that a command that gets only the folder sees today's.

A worker records its settings file when it starts, and the values that `--set` or the environment gave it. Such a value
holds until the file's own value for its key changes. Only the settings of model and data are recorded.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from raflora.cli.support.roles import site_settings_of
from raflora.common.errors import ConfigError
from raflora.common.settings import environment_keys, load_settings, read_toml
from raflora.common.settings_paths import after_move, is_present, located_in_state, paths_from
from raflora.common.system.durable import write_durably
from raflora.worker.agent.auth.identity import lock_state_dir
from raflora.worker.agent.personalization.history import with_absolute_paths
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state.chosen_settings import with_choices

RECORD_FILE = "settings-source.json"  # in a state folder
_SECTIONS = {"state_dir", "model", "data", "trainer", "max_personalization_seconds"}


@dataclass(frozen=True)
class SiteSettings:
    """A state folder's settings as of today."""

    config: WorkerConfig
    file: Path | None  # None: there is none any more, so these are the settings as they were last used


@dataclass(frozen=True)
class _Record:
    file: str  # empty if there was none
    working_dir: str  # from which the file's relative paths start
    in_file: dict[str, Any]  # its values then, by keys such as "data.train"
    overridden: tuple[str, ...]
    used: dict[str, Any]  # with absolute paths
    unused: tuple[str, ...]  # the other files beside the state folder that named it then


def record_settings(config: WorkerConfig, file: Path | None, overrides: Sequence[str]) -> None:
    """Record where these settings come from, unless the state folder is in use or cannot be written."""
    keys = {each.partition("=")[0].strip() for each in overrides}.union(environment_keys())
    in_file = _recorded(read_toml(file)) if file else {}
    used = config.model_dump(mode="json", include=_SECTIONS, exclude_unset=True) | {"state_dir": str(config.state_dir)}
    named = Path(in_file.get("state_dir", ""))
    is_beside = file and not named.is_absolute() and file.resolve().parent / named == config.state_dir
    beside = _readable_files_naming(config.state_dir.absolute())
    record = _Record(
        file=str(file.absolute()) if file else "",
        working_dir=str(file.resolve().parent if file and is_beside else Path.cwd()),
        in_file=in_file,
        overridden=tuple(key for key in _recorded(used) if {key, key.partition(".")[0]} & keys),
        used=with_absolute_paths(used),
        unused=tuple(each.name for each in beside if file is None or not each.samefile(file)),
    )
    with suppress(ConfigError), lock_state_dir(config.state_dir):  # the caller's own lock reports the problem
        write_durably(config.state_dir / RECORD_FILE, TypeAdapter(_Record).dump_json(record, indent=2), mode=0o600)


def settings_for(state_dir: Path, overrides: Sequence[str] = ()) -> SiteSettings | None:
    """Return a state folder's settings, or None if they are unknown. Raises ConfigError if they are invalid."""
    state_dir = state_dir.absolute()
    record = _read_record(state_dir)
    if record is None:
        file = _file_beside(state_dir)
        return _from_file(file, paths_from(file.parent, read_toml(file)), state_dir, overrides) if file else None
    moved = partial(after_move, earlier=Path(record.used["state_dir"]), now=state_dir)
    used = located_in_state(record.used, state_dir)
    file = Path(moved(record.file)) if record.file else None
    working_dir = Path(record.working_dir)
    if file is None or not _is_still_its_file(file, record, state_dir):
        file = _file_beside(state_dir) if record.file else None  # it may have been renamed
        if file is None or file.name in record.unused:
            return SiteSettings(with_choices(load_settings(WorkerConfig, None, overrides=overrides, given=used)), None)
    content = read_toml(file)
    unchanged = {key for key in record.overridden if _recorded(content).get(key) == record.in_file.get(key)}
    kept = {key: value for key, value in _recorded(used).items() if key in unchanged and value is not None}
    return _from_file(
        file, paths_from(working_dir, content, moved) | _moved_in(content, record, used) | kept, state_dir, overrides
    )


def moved_paths(config: WorkerConfig, file: Path | None) -> list[str]:
    """Return overrides for the file's absolute paths that have moved together with the state folder."""
    if file is None or (record := _read_record(config.state_dir)) is None:
        return []
    found = _moved_in(read_toml(file), record, located_in_state(record.used, config.state_dir))
    current = _recorded(config.model_dump(mode="json"))
    return [
        f"{key}={json.dumps(path, ensure_ascii=False)}"
        for key, path in found.items()
        if current[key] == record.in_file[key]
    ]


def _moved_in(content: Mapping[str, Any], record: _Record, used: Mapping[str, Any]) -> dict[str, str]:
    """Return where the absolute paths are that lead nowhere any more, and that nobody has corrected in the file."""
    now = _recorded(used)
    return {
        key: now[key]
        for key, path in _recorded(content).items()
        if isinstance(path, str)
        and path.startswith("/")
        and path == record.in_file.get(key)
        and key not in record.overridden
        if now.get(key, path) != path and not is_present(path)
    }


def _read_record(state_dir: Path) -> _Record | None:
    with suppress(OSError, ValueError):
        record = TypeAdapter(_Record).validate_json((state_dir / RECORD_FILE).read_bytes())
        return record if "state_dir" in record.used else None
    return None


def _is_still_its_file(file: Path, record: _Record, state_dir: Path) -> bool:
    if not file.is_file():
        return False
    named = read_toml(file).get("state_dir")
    if Path(str(named)).name == state_dir.name:
        return True
    is_copy = Path(record.used["state_dir"]).name != state_dir.name and _file_beside(state_dir) is not None
    return named == record.in_file.get("state_dir") and not is_copy


def _file_beside(state_dir: Path) -> Path | None:
    """Return the file that joining wrote beside the folder, or else the only one there that names it."""
    joined = state_dir.parent / f"{state_dir.name}.toml"
    if joined.is_file() and _names(joined, state_dir):
        return joined
    found = list(_readable_files_naming(state_dir))
    return found[0] if len(found) == 1 else None


def _readable_files_naming(state_dir: Path) -> Iterator[Path]:
    for file in state_dir.parent.glob("*.toml"):
        with suppress(ConfigError):  # it may belong to another program
            if _names(file, state_dir):
                yield file


def _names(file: Path, state_dir: Path) -> bool:
    content = read_toml(file)
    default = WorkerConfig.model_fields["state_dir"].default if "data" in content else ""
    return Path(str(content.get("state_dir", default))).name == state_dir.name


def _from_file(file: Path, values: Mapping[str, Any], state_dir: Path, overrides: Sequence[str]) -> SiteSettings:
    located = {**values, "state_dir": str(state_dir)}
    given = [f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in located.items()]
    return SiteSettings(site_settings_of(file, (*given, *overrides)), file)


def flattened(content: Mapping[str, Any], section: str = "") -> dict[str, Any]:
    """Return the values of nested sections by their dotted keys."""
    found: dict[str, Any] = {}
    for name, value in content.items():
        found |= flattened(value, f"{section}{name}.") if isinstance(value, dict) else {f"{section}{name}": value}
    return found


def _recorded(content: Mapping[str, Any]) -> dict[str, Any]:
    return flattened({name: value for name, value in content.items() if name in _SECTIONS})
