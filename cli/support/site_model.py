"""The one adapter that a site's state folder, or a coordinator's `export_dir`, stands for."""

import shlex
from contextlib import suppress
from pathlib import Path

from raflora.cli.results.origin import BEST_FOLDER, LATEST_FOLDER, read_origin
from raflora.cli.support.formatting import plain
from raflora.cli.support.output import hint
from raflora.cli.support.site_settings import settings_for
from raflora.common.errors import ConfigError
from raflora.worker.adapter_files.model_record import RECORD_FILE
from raflora.worker.agent.auth.identity import has_had_worker
from raflora.worker.agent.personalization.export import HOME
from raflora.worker.agent.personalization.history import read_history
from raflora.worker.agent.personalization.site_model import changes_since, site_model, sources_in
from raflora.worker.config import WorkerConfig


def adapter_in(folder: Path, *, takes_latest: bool = False) -> Path:
    """Return a state folder's model or an `export_dir`'s scored round, and say which it is, or else the folder.

    Raises ConfigError if the site has none yet.
    """
    if not has_had_worker(folder):
        return latest_in(folder) if takes_latest else _best_in(folder)
    if (folder / HOME / RECORD_FILE).exists():
        read_origin(folder / HOME)  # another adapter must not stand in for a damaged one
    if (model := site_model(folder)) is None:
        earlier = f"; {folder / HOME} is that of an earlier federation" * (folder / HOME / RECORD_FILE).exists()
        raise ConfigError(
            f"{folder}: this site has no model yet; wait until the federation has finished, or run "
            f"`raflora personalize` with this folder after the first round{earlier}"
        )
    hint(plain(f"using {model.folder}: {model.record.method}"))
    if model.is_own and model.sources is None:
        hint("warning: this model is provisional; `raflora personalize` completes it")
    warn_of_changes(folder, current_settings(folder))
    return model.folder


def latest_in(folder: Path) -> Path:
    """Return where an `export_dir` has its latest round."""
    return folder / LATEST_FOLDER if (folder / LATEST_FOLDER / RECORD_FILE).exists() else folder


def _best_in(folder: Path) -> Path:
    """Return the best round's folder if a stored `export_dir` has a later round at its top."""
    if not (folder / BEST_FOLDER / RECORD_FILE).exists():
        return folder
    latest = read_origin(folder)
    best = read_origin(folder / BEST_FOLDER)
    # After a retraining without a site, it may be left over from the discarded rounds.
    is_current = (best.manifest_digest, best.num_withdrawn) == (latest.manifest_digest, latest.num_withdrawn)
    if not (is_current and 0 < best.round < latest.round):
        return folder
    words = f"using {folder / BEST_FOLDER}: round {best.round} is the best; `raflora export --round 0` takes the latest"
    hint(plain(words))
    return folder / BEST_FOLDER


def warn_of_changes(state_dir: Path, current: WorkerConfig | None) -> list[str]:
    """Say what has changed since the site's model was made, and return it."""
    model = site_model(state_dir)
    changes = changes_since(model, current.data if current else None) if model else []
    if changes:
        command = f"raflora personalize {shlex.quote(str(state_dir))} --again"
        words = f"warning: changed since this model was made: {', '.join(changes)}; `{command}` makes a new one"
        hint(plain(words))
    return changes


def current_settings(state_dir: Path) -> WorkerConfig | None:
    """Return a state folder's settings as of today. A mistake in them must not keep the site from using its model."""
    with suppress(ConfigError):
        found = settings_for(state_dir)
        return found.config if found else None
    return None


def settings_behind(adapter: Path) -> WorkerConfig | None:
    """Return the settings with which an adapter in a state folder was made, or None for any other folder."""
    state_dir = adapter.absolute().parent
    if (sources := sources_in(adapter)) and (settings := sources.settings_in(state_dir)):
        return settings
    past = read_history(state_dir)
    return past.settings if past else None
