"""`raflora delete-texts`: deletes the copies of a site's texts from its state folder."""

import json
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from raflora.cli.support.formatting import plain
from raflora.cli.support.output import Format
from raflora.cli.support.roles import existing_folder, site_settings_of
from raflora.common.errors import ConfigError
from raflora.worker.agent import stored_texts
from raflora.worker.agent.auth.identity import has_had_worker, is_held, lock_state_dir
from raflora.worker.deidentification.private_folder import private_folders_in

_WHAT_STAYS = (
    "The adapters keep what they have learned, and can repeat it. Their raflora.json quotes any system message that "
    "nearly all records share. A worker or `raflora personalize` copies the texts again, so first remove the person "
    "from the data, or list them in data.opt_out."
)


def delete_texts(
    state: Annotated[
        Path | None,
        Parameter(help="The worker's state_dir, as an alternative to --config; or a file of `raflora deidentify`."),
    ] = None,
    /,
    *,
    config: Annotated[Path | None, Parameter(help="The worker's settings file.")] = None,
    set_: Annotated[tuple[str, ...], Parameter(name="--set", help="Override a setting: KEY=VALUE. Repeatable.")] = (),
    format: Format = "table",
) -> None:
    """Delete the copies of this site's texts, as after a late opt-out.

    Deletes the prepared examples, the conversations for replay, the pages of compared answers and of replaced
    identifiers, what `raflora audit` has found, and the original values of `raflora deidentify`. It needs no
    coordinator, and leaves your data files, the adapters and the logs unchanged.
    """
    if (state is None) == (config is None):
        raise ConfigError("raflora delete-texts: pass either the worker's state folder or its settings with --config")
    if state is not None and not state.is_dir() and (private := private_folders_in(str(state))):
        _report(stored_texts.delete_originals(private), private[0], format, state_dir=None)
        return
    settings = None if config is None else site_settings_of(config, set_)
    folder = existing_folder("state_dir", settings.state_dir if settings else state or Path(), config)
    if not has_had_worker(folder):
        raise ConfigError(f"{folder.absolute()}: no worker has run in this folder; a worker's state_dir is expected")
    if is_held(folder):
        raise ConfigError(f"state_dir: {folder}: its worker is running, and applies data.opt_out by itself; or stop it")
    with lock_state_dir(folder):
        deleted = stored_texts.delete_texts(folder, settings.data if settings else None)
    _report(deleted, folder, format, state_dir=str(folder.absolute()))


def _report(paths: list[Path], folder: Path, format: Format, *, state_dir: str | None) -> None:
    deleted = [str(path.absolute()) for path in paths]
    if format == "json":
        print(json.dumps({"deleted": deleted, "state_dir": state_dir}, indent=2))
        return
    lines = [f"Deleted {plain(path)}" for path in deleted] or [f"{plain(str(folder))} holds no copy of the texts."]
    print(*lines, *([_WHAT_STAYS] if state_dir else []), sep="\n")
