"""Loads worker or coordinator settings, and detects a settings file that belongs to the other role."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Literal

from raflora.common.errors import ConfigError
from raflora.common.settings import load_settings, read_toml
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state.chosen_settings import with_choices

Role = Literal["worker", "coordinator"]
_OF_A_COORDINATOR = frozenset({"rounds", "training", "adapter", "server"})
_OF_A_WORKER = frozenset({"data", "rank", "coordinator", "policy"})
YOUR_SCRIPT = "(your script)"  # placeholder trainer.script for a script that calls raflora.federate or raflora.join


def settings_of[Settings: (WorkerConfig, CoordinatorConfig)](
    model: type[Settings],
    path: Path | None,
    *,
    overrides: Iterable[str] = (),
    environ: Mapping[str, str] | None = None,
) -> Settings:
    """Load one role's settings. Raises ConfigError; for the other role's file, a single sentence says so."""
    try:
        settings = load_settings(model, path, overrides=overrides, environ=environ)
    except ConfigError as error:
        wanted: Role = "worker" if model is WorkerConfig else "coordinator"
        found = _clear_role_of(path)
        if found in (None, wanted):
            raise
        raise ConfigError(
            f"{path}: contains {found} settings (for `raflora {found} --config`); expected {wanted} settings"
        ) from error
    return with_choices(settings) if isinstance(settings, WorkerConfig) else settings


def site_settings_of(path: Path | None, overrides: Iterable[str] = ()) -> WorkerConfig:
    """Load a site's settings, including those of a custom script that supplies model and data. Raises ConfigError."""
    given = tuple(overrides)
    try:
        return settings_of(WorkerConfig, path, overrides=given)
    except ConfigError:
        named = {override.partition("=")[0].partition(".")[0].strip() for override in given}
        if path is None or (read_toml(path).keys() | named) & {"model", "data", "trainer"}:
            raise
        return settings_of(WorkerConfig, path, overrides=(*given, f'trainer.script="{YOUR_SCRIPT}"'))


def existing_folder(key: str, named: Path, path: Path | None) -> Path:
    """Return the absolute path of a configured folder. Raises ConfigError if it is missing (not treated as empty)."""
    folder = named.absolute()
    if folder.is_dir():
        return folder
    advice = "nothing has run here yet, or it was started in another folder"
    if path is not None and (config_dir := path.absolute().parent).joinpath(named).is_dir():
        advice = f"relative paths are resolved against the working directory; run this command in {config_dir}"
    raise ConfigError(f"{key}: {folder}: there is no such folder; {advice}")


def role_of(path: Path | None) -> Role:
    """Infer the role of a settings file from its keys. Raises ConfigError if the role is ambiguous."""
    keys = set(read_toml(path)) if path else set()
    if len(keys & _OF_A_WORKER) == len(keys & _OF_A_COORDINATOR):
        raise ConfigError(f"{path}: cannot infer the role of these settings; pass --role worker or --role coordinator")
    return "worker" if len(keys & _OF_A_WORKER) > len(keys & _OF_A_COORDINATOR) else "coordinator"


def _clear_role_of(path: Path | None) -> Role | None:
    try:
        return role_of(path)
    except ConfigError:
        return None  # the caller already has a more specific error to raise
