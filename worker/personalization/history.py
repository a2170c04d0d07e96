"""What this site did in its federation, in a file of its own: enough to train on at home without a coordinator."""

import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.system.durable import write_durably
from raflora.worker.config import CUSTOM, DataConfig, WorkerConfig
from raflora.worker.messages import Blob, Result, Task
from raflora.worker.trainer_protocol import Load

WORK = "home-work"  # below the state folder: what is needed to make `home`, and can be deleted once that is there
_FILE = "past.json"
_ASKED = "asked"


@dataclass(frozen=True)
class Federation:
    """What this site trained for."""

    load: Load  # what its trainer was told to load
    manifest_digest: str
    wire_dtype: str
    global_rank: int
    starts_script: bool = False  # a worker started the site's own code, and can do so again


@dataclass(frozen=True)
class Handed:
    """The newest adapter that this site was handed."""

    adapter: Blob
    remainder: Blob | None
    lora_rank: int
    scaling: float
    trains_core: bool = False  # it holds cores, as a task's does where sites train them; a last one is always LoRA


@dataclass(frozen=True)
class Past:
    """All of it."""

    federation: Federation
    plans: Mapping[int, TrainingPlan] = field(default_factory=dict)  # by round, each with its number of steps
    newest: Handed | None = None
    seconds: Mapping[int, float] = field(default_factory=dict)  # that each took
    spared: str | None = None  # the records that no round has trained on, as `held_out` names them; "": none are known

    @property
    def is_of_own_code(self) -> bool:
        """Whether a script of the site's own trains."""
        return self.federation.load.order.task == CUSTOM

    @property
    def settings(self) -> WorkerConfig:
        """Those of the worker, as it was started last."""
        return WorkerConfig.model_validate_json(self.federation.load.config_json)

    @property
    def rounds(self) -> Sequence[TrainingPlan]:
        """In their order."""
        return [self.plans[number] for number in sorted(self.plans)]


def begin(state_dir: Path, federation: Federation) -> None:
    """Goes on with what is known of this federation, and forgets any other."""
    past = recall(state_dir)
    if past is None or past.federation.manifest_digest != federation.manifest_digest:
        shutil.rmtree(state_dir / WORK, ignore_errors=True)
        past = Past(federation)
    _write(state_dir, replace(past, federation=federation))


def recall(state_dir: Path) -> Past | None:
    """What is known; None if nothing is, or the file is damaged: then there is nothing to go on with."""
    try:
        return TypeAdapter(Past).validate_json((state_dir / WORK / _FILE).read_bytes())
    except (OSError, ValidationError):
        return None


def hand(state_dir: Path, result: Result) -> None:
    """The federation's last adapter came."""
    past = recall(state_dir)
    if past is not None:
        newest = Handed(result.adapter, result.remainder, result.lora_rank, result.scaling)
        _write(state_dir, replace(past, newest=newest))


def note(state_dir: Path, task: Task, steps: int = 0, seconds: float = 0.0) -> None:
    """The adapter that came with a task, and if it was trained on, by so many steps, how."""
    past = recall(state_dir)
    if past is None:
        return
    trains_core = past.federation.load.order.trains_core
    newest = Handed(task.adapter, task.remainder, task.lora_rank, task.scaling, trains_core)
    plans, spared = dict(past.plans), past.spared
    if steps:
        now = held_out(past.settings.data)
        spared = now if spared in (None, now) else ""
        # Own code gets the plan once more as it knows it: it may count in epochs.
        counted = task.plan if past.is_of_own_code else replace(task.plan, local_steps=steps, local_epochs=0.0)
        plans[task.round] = counted
    took = {**past.seconds, task.round: seconds} if steps else past.seconds
    changed = replace(past, newest=newest, plans=plans, seconds=took, spared=spared)
    if changed != past:
        _write(state_dir, changed)


def ask(state_dir: Path) -> None:
    """Asks the worker that runs there for the site's own adapter."""
    (state_dir / WORK / _ASKED).touch()


def is_asked(state_dir: Path) -> bool:
    """Whether somebody waits for it."""
    return (state_dir / WORK / _ASKED).exists()


def answer(state_dir: Path) -> None:
    """There is nothing more to wait for."""
    (state_dir / WORK / _ASKED).unlink(missing_ok=True)


def _write(state_dir: Path, past: Past) -> None:
    write_durably(state_dir / WORK / _FILE, TypeAdapter(Past).dump_json(past))


def held_out(data: DataConfig) -> str:
    """For people, and to tell them from others; empty where a site's own code brings the data."""
    if data.test:
        path = Path(data.test).expanduser()
        return f"{data.test} ({f'{path.stat().st_size} bytes' if path.is_file() else data.test_split})"
    by_group = f", by {data.group_column}" if data.group_column else ""
    return f"{data.holdout:g} of {data.train}{by_group}" if data.train else ""


def with_test_of(data: DataConfig, asked: DataConfig | None) -> DataConfig:
    """What a site trained on, and the test records that who asks names.

    Another share of the training data is not taken: the adapters may have learnt it.
    """
    if asked is None or not asked.test:
        return data
    return data.model_copy(update={"test": asked.test, "test_split": asked.test_split})
