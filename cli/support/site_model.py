"""The one adapter that a site's state folder stands for in `chat`, `predict` and `export`."""

import sys
from pathlib import Path

from raflora.cli.results.origin import RECORD_FILE, read_origin
from raflora.cli.support.formatting import plain
from raflora.common.errors import ConfigError
from raflora.worker.agent.auth.identity import has_had_worker
from raflora.worker.agent.personalization.export import GLOBAL_COPY, HOME
from raflora.worker.agent.personalization.history import read_history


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
