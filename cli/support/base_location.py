"""Where the base model of an export is on this machine. An export itself never holds a local path."""

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from raflora.cli.results.card import is_hub_id
from raflora.cli.setup.model_files import local_copy
from raflora.cli.support.formatting import plain
from raflora.cli.support.site_model import current_settings, settings_behind
from raflora.common.errors import ConfigError
from raflora.common.settings_paths import after_move
from raflora.common.system.durable import write_durably
from raflora.worker.adapter_files.model_record import ModelRecord
from raflora.worker.adapter_files.peft_format import CONFIG_FILE

_NOTE_FILE = "base-model.json"  # in a federation's folder, whose settings name no path because the sites see them
_NEAR = 3  # parent folders, as from FEDERATION/adapter/best to the one that holds FEDERATION


def note_base(federation: Path, model: str) -> None:
    """Note the base model's place in a federation's folder, unless it is on the Hub."""
    if model and (path := Path(model).expanduser()).is_dir():
        note = {"folder": str(federation.resolve()), "model": str(path.resolve())}
        write_durably(federation / _NOTE_FILE, json.dumps(note).encode())


def noted_base(inside: Path) -> str:
    """Return the place that is noted for a file or folder in a federation's folder, or ""."""
    for federation in inside.absolute().parents[: _NEAR - 1]:
        with suppress(OSError, ValueError, KeyError, TypeError):
            note = json.loads((federation / _NOTE_FILE).read_bytes())
            return after_move(note["model"], earlier=Path(note["folder"]), now=federation)
    return ""


def local_base(folder: Path, record: ModelRecord) -> str:
    """Return the base model's folder, or "" if none is found."""
    return next((str(place) for place in _places(folder, record) if (place / "config.json").is_file()), "")


def named_base(folder: Path, record: ModelRecord) -> str:
    """Return the local folder or else the Hub ID that the export names. Raises ConfigError if it names neither."""
    if local := local_base(folder, record):
        return local
    if (
        is_hub_id(record.base_model)
        and not record.has_local_base
        and Path(noted_base(folder)).name != record.base_model
    ):
        return record.base_model
    raise ConfigError(
        f"{folder}: was trained on {plain(record.base_model)!r}, which is neither a local folder nor a Hub ID; name "
        "the base model with --model"
    )


def _places(folder: Path, record: ModelRecord) -> Iterator[Path]:
    parents = folder.absolute().parents[:_NEAR]
    if trained := settings_behind(folder):
        for model in (each.model for each in (trained, current_settings(parents[0])) if each and each.model.path):
            yield Path(local_copy(model.path, model.revision) if model.revision else model.path).expanduser()
    if (noted := noted_base(folder)) and Path(noted).name == record.base_model:
        yield Path(noted)
    names = [record.base_model]
    with suppress(OSError, ValueError, KeyError, TypeError):
        names.insert(0, str(json.loads((folder / CONFIG_FILE).read_bytes())["base_model_name_or_path"]))
    for name in filter(None, names):
        yield Path(name).expanduser()
        yield from (parent / name for parent in parents)
