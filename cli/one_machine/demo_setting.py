"""The demo's setup: five sites with heterogeneous ranks, their data, and a settings file for every process.

All files are written under one folder, so that users can inspect them and start the same processes by hand.
"""

import json
import shutil
from dataclasses import dataclass
from pathlib import Path

from raflora.cli.one_machine.federation import Files
from raflora.common.errors import ConfigError
from raflora.simulation.data import digits

MARKER = "made-by-raflora-demo"  # a folder is only ever cleared if it contains this file
_DOWNLOAD = {"raflora": 'download = "whole"\nremainder = "fine"\ncore = true', "flexlora": 'download = "slice"'}
_AGGREGATION = {"raflora": 'shrinkage = "sqrt-share"\nmomentum = "auto"', "flexlora": ""}
_OPTIMIZER = {"raflora": 'learning_rate = 1e-3\ncore_optimizer = "muon"', "flexlora": "learning_rate = 4e-3"}
DIRICHLET_ALPHA = 1.0  # Dirichlet alpha: each site sees some digits often and others rarely


@dataclass(frozen=True)
class DemoSite:
    """A demo worker: its name and the largest rank that it can train."""

    name: str
    rank: int


FIVE_SITES = (
    DemoSite("site-a", 2),
    DemoSite("site-b", 4),
    DemoSite("site-c", 8),
    DemoSite("site-d", 16),
    DemoSite("site-e", 32),
)


@dataclass(frozen=True)
class DemoSetup:
    """The parameters and file paths of one demo run."""

    folder: Path
    rounds: int
    seed: int
    sites: tuple[DemoSite, ...] = FIVE_SITES

    @property
    def global_rank(self) -> int:
        """The rank of the global adapter, which is the largest rank of any site."""
        return max(site.rank for site in self.sites)

    @property
    def base_model(self) -> Path:
        """The folder of the frozen base model."""
        return self.folder / "base-model"

    @property
    def test_data(self) -> Path:
        """The test split, shared by all workers."""
        return self.folder / "data" / "test.jsonl"

    @property
    def adapter(self) -> Path:
        """The output folder of the trained adapter."""
        return self.folder / "adapter"

    @property
    def results(self) -> Path:
        """The path of results.json."""
        return self.folder / "results.json"

    def train_data(self, site: DemoSite) -> Path:
        """Return the path of a site's private training data."""
        return self.folder / "data" / f"{site.name}.jsonl"


def prepare(setting: DemoSetup) -> None:
    """Create the output folder, or clear that of an earlier demo, and write the base model and the data.

    Raises ConfigError if the folder contains other files, or if scikit-learn, which provides the digits, is missing.
    """
    folder = setting.folder
    if folder.exists() and not folder.is_dir():
        raise ConfigError(f"--out {folder}: is a file; expected a folder")
    if folder.is_dir() and any(folder.iterdir()):
        if not (folder / MARKER).is_file():
            raise ConfigError(f"--out {folder}: contains files that are not from a demo; choose a new folder")
        shutil.rmtree(folder)
    try:
        parts = digits.sites_for([site.name for site in setting.sites], alpha=DIRICHLET_ALPHA, seed=setting.seed)
        test = digits.digits_task().test
    except ModuleNotFoundError as error:
        raise ConfigError(f"raflora demo needs {error.name}: pip install 'raflora[demo]'") from None
    folder.mkdir(parents=True, exist_ok=True)
    (folder / MARKER).touch()
    shutil.copytree(digits.BASE_FOLDER, setting.base_model)
    for site in setting.sites:
        digits.write_jsonl(parts[site.name], setting.train_data(site))
    digits.write_jsonl(test, setting.test_data)


def write_settings(setting: DemoSetup, method: str) -> Files:
    """Write one federation's settings files. They differ between methods only in method-specific settings."""
    folder = setting.folder.absolute() / method
    folder.mkdir()
    coordinator = folder / "coordinator.toml"
    coordinator.write_text(_coordinator_settings(setting, method, folder), encoding="utf-8")
    workers = {site.name: folder / f"{site.name}.toml" for site in setting.sites}
    for site in setting.sites:
        workers[site.name].write_text(_worker_settings(setting, site, folder), encoding="utf-8")
    states = {site.name: folder / f"{site.name}-state" for site in setting.sites}
    return Files(folder, coordinator, workers, tasks=("image-classification",), states=states)


def delete_state(files: Files) -> None:
    """Delete journals, blobs and partial downloads. Settings and logs are kept."""
    for state in files.folder.glob("*-state"):
        shutil.rmtree(state)


def _coordinator_settings(setting: DemoSetup, method: str, folder: Path) -> str:
    return f"""\
# The coordinator opens rounds, distributes rank slices and aggregates the updates.
name = {_quoted(f"demo-{method}")}
state_dir = {_quoted(folder / "coordinator-state")}
log_format = "json" # the demo reads the port from the log

[server]
listen = "127.0.0.1:0" # any free port

[model]
base_model = "digits-vit"
task = "image-classification"
labels = {json.dumps(digits.LABELS)}

[adapter]
target_modules = ["all-linear"]
global_rank = {setting.global_rank}
{_DOWNLOAD[method]}

[rounds]
num_rounds = {setting.rounds}
min_clients = {len(setting.sites)}
round_deadline_seconds = 300
lease_ttl_seconds = 30
seed = {setting.seed}

[aggregation]
method = {_quoted(method)}
{_AGGREGATION[method]}
max_change = 4.0 # updates larger than this multiple of the typical update are clipped

[training]
{_OPTIMIZER[method]}
final_fraction = 0.2
local_steps = 15
batch_size = 16
"""


def _worker_settings(setting: DemoSetup, site: DemoSite, folder: Path) -> str:
    return f"""\
# This worker trains on one site's data, at that site's rank.
name = {_quoted(site.name)}
rank = {site.rank}
state_dir = {_quoted(folder / f"{site.name}-state")}
threads = 1 # {len(setting.sites)} workers share this machine
home = "afterwards" # after the last round, personalize and compare with local-only training

# The coordinator's address is passed on the command line, because its port is chosen at startup.

[model]
path = {_quoted(setting.base_model.absolute())}
device = "cpu"
offline = true

[data]
group_by = "none" # each image stands alone
train = {_quoted(setting.train_data(site).absolute())}
test = {_quoted(setting.test_data.absolute())}
"""


def _quoted(text: str | Path) -> str:
    """Quote a TOML string. JSON escapes are also valid in TOML."""
    return json.dumps(str(text), ensure_ascii=False)
