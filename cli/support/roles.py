"""Whose settings a file has: a worker's or a coordinator's. Who takes the one for the other is told so."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Literal, TypeVar

from raflora.common.errors import ConfigError
from raflora.common.settings import load_settings, read_toml
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.config import WorkerConfig

Role = Literal["worker", "coordinator"]
Settings = TypeVar("Settings", WorkerConfig, CoordinatorConfig)
_OF_A_COORDINATOR = frozenset({"rounds", "training", "adapter", "server"})
_OF_A_WORKER = frozenset({"data", "rank", "coordinator", "policy"})
YOUR_SCRIPT = "(your script)"  # the trainer.script of settings for one that calls raflora.federate or raflora.join


def settings_of(
    model: type[Settings],
    path: Path | None,
    *,
    overrides: Iterable[str] = (),
    environ: Mapping[str, str] | None = None,
) -> Settings:
    """One role's settings. Raises ConfigError: for the other role's file one sentence, no list of its keys."""
    try:
        return load_settings(model, path, overrides=overrides, environ=environ)
    except ConfigError as error:
        wanted: Role = "worker" if model is WorkerConfig else "coordinator"
        found = _clear_role_of(path)
        if found in (None, wanted):
            raise
        raise ConfigError(
            f"{path}: has the settings of a {found} (`raflora {found} --config` takes them); a {wanted}'s are expected"
        ) from error


def site_settings_of(path: Path | None, overrides: Iterable[str] = ()) -> WorkerConfig:
    """A site's settings, also those for a script, which brings model and data. Raises ConfigError."""
    given = tuple(overrides)
    try:
        return settings_of(WorkerConfig, path, overrides=given)
    except ConfigError:
        named = {override.partition("=")[0].partition(".")[0].strip() for override in given}
        if path is None or (read_toml(path).keys() | named) & {"model", "data", "trainer"}:
            raise
        return settings_of(WorkerConfig, path, overrides=(*given, f'trainer.script="{YOUR_SCRIPT}"'))


def folder_there(key: str, named: Path, path: Path | None) -> Path:
    """The whole path of a folder that settings name. Raises ConfigError if it is not there: that is no empty one."""
    folder = named.absolute()
    if folder.is_dir():
        return folder
    advice = "nothing has run here yet, or it was started in another folder"
    if path is not None and (home := path.absolute().parent).joinpath(named).is_dir():
        advice = f"a relative one is looked for where a command is started; start this one in {home}"
    raise ConfigError(f"{key}: {folder}: there is no such folder; {advice}")


def role_of(path: Path | None) -> Role:
    """Whose settings a file looks like. Raises ConfigError."""
    keys = set(read_toml(path)) if path else set()
    if len(keys & _OF_A_WORKER) == len(keys & _OF_A_COORDINATOR):
        raise ConfigError(f"{path}: neither clearly a worker's nor a coordinator's; say --role worker or coordinator")
    return "worker" if len(keys & _OF_A_WORKER) > len(keys & _OF_A_COORDINATOR) else "coordinator"


def _clear_role_of(path: Path | None) -> Role | None:
    try:
        return role_of(path)
    except ConfigError:
        return None  # who reads it has said what is wrong
