"""A worker's settings as values by dotted key, while joining completes them, and the file that holds them."""

from collections.abc import Iterable
from datetime import date, time
from functools import reduce
from pathlib import Path
from typing import Annotated, Any, Literal

import tomlkit
from cyclopts import Parameter

from raflora.cli.support.roles import settings_of
from raflora.cli.support.site_settings import flattened
from raflora.common.errors import ConfigError
from raflora.common.settings import parse_setting
from raflora.common.system.durable import write_durably
from raflora.worker.config import WorkerConfig

_HEADING = "Worker settings for one site. Run `raflora config worker --all` to list all settings."

type Settings = dict[str, Any]  # by key, such as "data.train"
Teaches = Annotated[
    Literal["task", "facts"] | None,
    Parameter(help="With --data: whether a language model learns a task, or facts by heart. Default: by the records."),
]


def worker_config(settings: Settings) -> WorkerConfig:
    """Validate the settings. Raises ConfigError."""
    overrides = [f"{key}={tomlkit.item(value).as_string()}" for key, value in settings.items()]
    return settings_of(WorkerConfig, None, overrides=overrides)


def write_settings(file: Path, settings: Settings, changed: Iterable[str]) -> None:
    """Validate the settings and write them. An existing file is kept as a copy, because it may have comments."""
    worker_config(settings)
    mode = 0o600
    if file.exists():
        mode = file.stat().st_mode & 0o777
        write_durably(backup := file.with_suffix(".toml.old"), file.read_bytes(), mode)
        print(f"changed     {', '.join(changed)}; the previous settings are in {backup}")
    content: dict[str, Any] = {}
    for key, value in settings.items():
        *sections, name = key.split(".")
        reduce(lambda table, section: table.setdefault(section, {}), sections, content)[name] = value
    write_durably(file, f"# {_HEADING}\n{tomlkit.dumps(content)}".encode(), mode)


def parse_overrides(overrides: Iterable[str]) -> Settings:
    """Parse KEY=VALUE overrides. Later ones take precedence. Raises ConfigError."""
    found: Settings = {}
    for override in overrides:
        key, equals, text = override.partition("=")
        if not equals:
            raise ConfigError(f"--set {override}: expected KEY=VALUE, for example --set data.text_column=note")
        value = parse_setting(key, text)
        # A file may be named 2026-01-31, and no setting is a date.
        found |= flattened({key.strip(): str(value) if isinstance(value, date | time) else value})
    return found
