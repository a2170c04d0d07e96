"""The one adapter that a site's state folder stands for in `chat`, `predict` and `export`."""

import json
import sys
from contextlib import suppress
from pathlib import Path

from raflora.cli.results.card import is_hub_id
from raflora.cli.results.origin import Origin, read_origin
from raflora.cli.support.formatting import plain
from raflora.common.errors import ConfigError
from raflora.worker.agent.auth.identity import has_had_worker
from raflora.worker.agent.personalization.export import GLOBAL_COPY, HOME
from raflora.worker.agent.personalization.history import read_history
from raflora.worker.model_record import RECORD_FILE
from raflora.worker.peft_format import CONFIG_FILE


def adapter_in(folder: Path) -> Path:
    """Return the adapter that a state folder holds, and say which it is. Any other folder is returned as it is.

    Raises ConfigError if the site has none yet.
    """
    if not has_had_worker(folder):
        return folder
    past = read_history(folder)
    places = [folder / HOME, *sorted(folder.glob(f"{GLOBAL_COPY}*"), reverse=True)]
    origins = {place: read_origin(place) for place in places if (place / RECORD_FILE).is_file()}
    if past is not None:  # the folder may also hold the adapters of an earlier federation
        origins = {
            place: each for place, each in origins.items() if each.manifest_digest == past.federation.manifest_digest
        }
    if not origins:
        raise ConfigError(
            f"{folder}: this site has no model yet; wait until the federation has finished, or run "
            "`raflora personalize` with this folder after the first round"
        )
    # The site's own adapter wins, unless the site has trained further rounds since.
    last_round = max(past.plans, default=0) if past else 0
    chosen = max(origins, key=lambda place: min(origins[place].num_rounds, last_round))
    print(plain(f"using {chosen}: {origins[chosen].method}"), file=sys.stderr)
    if chosen.name == HOME and past is not None and past.settings.policy.privacy is not None:
        print("warning: this site's privacy budget does not cover its local training", file=sys.stderr)
    return chosen


def named_base(folder: Path, origin: Origin) -> str:
    """Return the local folder or else the Hub ID that the export names. Raises ConfigError if it names neither."""
    names = [origin.base_model]
    with suppress(OSError, ValueError, KeyError, TypeError):
        names.insert(0, str(json.loads((folder / CONFIG_FILE).read_bytes())["base_model_name_or_path"]))
    if (past := read_history(folder.absolute().parent)) is not None:  # a personalized adapter in its state folder
        names.insert(0, past.settings.model.path)
    places = (
        each for name in filter(None, names) for each in (Path(name).expanduser(), folder.absolute().parent / name)
    )
    if local := next((each for each in places if (each / "config.json").is_file()), None):
        return str(local)
    if is_hub_id(origin.base_model):
        return origin.base_model
    raise ConfigError(
        f"{folder}: was trained on {plain(origin.base_model)!r}, which is neither a local folder nor a Hub ID; name "
        "the base model with --model"
    )
