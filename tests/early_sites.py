"""The folders of a classifier with real workers, which 0.2.0 or 0.3.0 left in round 2, as a power cut does.

`python tests/early_sites.py COMMIT` has the release write tests/stored/early-COMMIT.tar.gz.
That of 0.2.0 is plain, and site b has a privacy budget. That of 0.3.0 has secure aggregation.
"""

import json
import sys
import tempfile
from contextlib import chdir
from pathlib import Path

from coordinators import settings_of, to_toml
from finished_site import pack
from gguf_servers import free_port
from releases import release_of
from stopped_sites import STOPPED_ROUND, await_log, until_power_cut
from tiny_models import save_bert

VERSIONS = {"147d2d08": "0.2.0", "579c8173": "0.3.0"}
SITES = {"147d2d08": "ab", "579c8173": "abc"}
_TEXTS = {"warm soup": "yes", "kind staff": "yes", "cold soup": "no", "rude staff": "no"}


def _begin(sites, start):
    is_secure = len(sites) > 2
    address = f"127.0.0.1:{free_port()}"
    save_bert(Path("model"))
    settings = settings_of(
        Path("fed"),
        server__listen=address,
        model__labels=["no", "yes"],
        adapter__target_modules=["query", "value"],
        rounds__num_rounds=3,
        rounds__min_clients=len(sites),
        rounds__evaluate_every=1,
        training__batch_size=4,
        training__learning_rate=1e-3,
        aggregation={"method": "raflora-factors", "masked": True} if is_secure else {"method": "raflora"},
    )
    Path("federation.toml").write_text(to_toml(settings))
    start("coordinator", "--config=federation.toml")
    for name in sites:
        rows = [{"text": f"{text} {name}{n}", "label": label} for n in range(15) for text, label in _TEXTS.items()]
        Path(f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
        own = {
            "name": name,
            "rank": 4,
            "state_dir": name,
            "home": "off",
            "log_format": "json",
            "coordinator": {"address": address},
            "model": {"path": "model", "offline": True, "device": "cpu"},
            "data": {"train": f"{name}.jsonl"},
        }
        budget = "\n[policy.privacy]\nepsilon = 8\n" * (name == "b" and not is_secure)
        Path(f"{name}.toml").write_text(to_toml(own) + budget)
    workers = [start("worker", f"--config={name}.toml") for name in sites]
    await_log(workers[0], event="submitted", round=STOPPED_ROUND, task="train")


def _record(revision):
    with tempfile.TemporaryDirectory() as temporary:
        release = release_of(revision, Path(temporary, "release"), VERSIONS[revision])
        folder = Path(temporary, "stopped")
        folder.mkdir()
        with chdir(folder), until_power_cut(release) as start:
            _begin(SITES[revision], start)
        pack(folder, f"early-{revision}")


if __name__ == "__main__":
    _record(sys.argv[1])
