"""The data settings that a worker has chosen at its first start, because its settings file left them open."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raflora.common.errors import ConfigError
from raflora.common.system.durable import sweep_parts, write_durably
from raflora.worker.config import DataConfig, WorkerConfig

FILE = "chosen-settings.json"
_GROUPS = {"group_column", "group_by"}  # either one settles both


def write_choices(state_dir: Path, chosen: Mapping[str, Any]) -> None:
    """Store these keys of `[data]` in place of any earlier ones."""
    sweep_parts(state_dir, FILE)
    if chosen:
        write_durably(state_dir / FILE, json.dumps(chosen, indent=1, default=str).encode(), mode=0o600)
    else:
        (state_dir / FILE).unlink(missing_ok=True)


def with_choices(config: WorkerConfig) -> WorkerConfig:
    """Fill in the stored choices. They still count as unset. Raises ConfigError if their file is damaged."""
    path = config.state_dir / FILE
    try:
        chosen = DataConfig.model_validate_json(path.read_bytes())
    except FileNotFoundError, NotADirectoryError, PermissionError:  # a command may only need the address
        return config
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path}: cannot be read; restore it from a backup") from error
    given = config.data.model_fields_set
    keys = chosen.model_fields_set - given - (_GROUPS if given & _GROUPS else set())
    values = dict(config.data) | {key: getattr(chosen, key) for key in keys}
    return config.model_copy(update={"data": DataConfig.model_construct(set(given), **values)})


def without_choices(config: WorkerConfig) -> WorkerConfig:
    """Return the settings as the site has written them."""
    given = {key: getattr(config.data, key) for key in config.data.model_fields_set}
    return config.model_copy(update={"data": DataConfig(**given)})
