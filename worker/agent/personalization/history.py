"""A file with the site's training history and test split, which is enough to personalize without a coordinator."""

import json
import re
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any

import structlog
from pydantic import TypeAdapter

from raflora.common.errors import InvalidRequest
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.chat import has_local_pass
from raflora.common.recipe.epoch_parts import examples_in_round
from raflora.common.settings_paths import located_in_state, paths_from, with_paths
from raflora.common.system.durable import write_durably
from raflora.worker.agent.guard.policy import steps_of
from raflora.worker.agent.guard.validation import check_evaluation, check_plan
from raflora.worker.agent.messages import Blob, FinalAdapter, Task, TaskKind
from raflora.worker.agent.personalization.recipe import without_skew
from raflora.worker.config import CUSTOM, DataConfig, WorkerConfig
from raflora.worker.migrate import current_history, current_settings
from raflora.worker.readers.source_digest import content_digest
from raflora.worker.site_state.split_rule import USED_FILE
from raflora.worker.trainer_protocol import EvaluationPlan, Load

WORK = "home-work"  # in the state folder: what a new model is made from; the one in `home` works without it
BEST = "best-download"  # in the state folder
_FILE = "past.json"
_ASKED = "asked"
_DIRECTORY = re.compile(r"^([\d.e-]+ of )?.*/")  # in a result of `held_out`
_HUB_SPLIT = re.compile(r"\w[\w.-]*/[\w.-]+ \(\S+\)")  # likewise
_MAX_ROUNDS = 1000
_REFUSED = "the plan of the rounds that this site has missed is not used"

log = structlog.get_logger()


@dataclass(frozen=True)
class Federation:
    """The federation in which this site trained."""

    load: Load  # the Load request that the site's trainer received
    manifest_digest: str
    wire_dtype: str
    global_rank: int
    starts_script: bool = False  # whether the worker started the custom script, and so can start it again
    is_warm: bool = False  # the federation started from a trained adapter
    findings: tuple[str, ...] = ()  # on that adapter


@dataclass(frozen=True)
class ReceivedAdapter:
    """The most recent adapter that this site received."""

    adapter: Blob
    remainder: Blob | None
    lora_rank: int
    scaling: float
    trains_core: bool = False  # whether it holds core matrices, as a task's adapter may; a final adapter is always LoRA
    round: int | None = None  # of a final adapter, if the coordinator has named it

    @classmethod
    def of(cls, result: FinalAdapter) -> ReceivedAdapter:
        """Return the record of a final adapter."""
        return cls(result.adapter, result.remainder, result.lora_rank, result.scaling, round=result.round)


@dataclass(frozen=True)
class OptOutList:
    """A list of opt-outs, and what its IDs are compared with."""

    digest: str  # empty without a list
    groups: tuple[str | None, str | None]  # data.group_column and data.group_by

    @classmethod
    def of(cls, data: DataConfig) -> OptOutList:
        """Return the list that these settings name, as it is now."""
        return cls(content_digest(str(data.opt_out or "")), (data.group_column, data.group_by))


@dataclass(frozen=True)
class TrainingHistory:
    """The site's training history in one federation."""

    federation: Federation
    plans: Mapping[int, TrainingPlan] = field(default_factory=dict)  # by round, each with its number of steps
    newest: ReceivedAdapter | None = None
    seconds: Mapping[int, float] = field(default_factory=dict)  # training time by round
    spared: str | None = None  # the split that no round trained on, as `held_out` describes it; "" if none is known
    evaluation: EvaluationPlan = field(default_factory=EvaluationPlan)  # how the federation last evaluated
    best: ReceivedAdapter | None = None  # in BEST, if the federation has finished and its best round is not the last
    missed: Mapping[int, TrainingPlan] = field(default_factory=dict)  # as `plans`; see `note_missed_rounds`
    first_opt_outs: OptOutList | None = None  # when the site first trained; None if that is unknown

    @property
    def all_plans(self) -> Mapping[int, TrainingPlan]:
        """The plans by which the site personalizes."""
        return {**self.missed, **self.plans}

    @property
    def has_local_pass(self) -> bool:
        """Whether the site personalizes by local_pass/plan.py."""
        if not self.all_plans or self.settings.trainer.script:
            return False
        return has_local_pass(self.federation.load.order.task, self.all_plans[max(self.all_plans)].recipe)

    @property
    def last_round(self) -> int:
        """The federation's last round as far as the site knows, which it may have skipped."""
        return max([*self.all_plans, (self.newest and self.newest.round) or 0])

    @property
    def start_round(self) -> int:
        """The round of the global adapter from which personalization starts."""
        start = self.best or self.newest
        return self.last_round if start is None or start.round is None else start.round

    @property
    def is_of_own_code(self) -> bool:
        """Whether the site trains with a custom script."""
        return self.federation.load.order.task == CUSTOM

    @property
    def freezes_head(self) -> bool:
        """Whether the global adapter's head was computed in closed form, and must therefore not be trained."""
        return bool(self.all_plans) and self.all_plans[max(self.all_plans)].freezes_head

    @property
    def settings(self) -> WorkerConfig:
        """The settings with which the worker was last started."""
        return WorkerConfig.model_validate_json(self.federation.load.config_json)

    @property
    def rounds(self) -> Sequence[TrainingPlan]:
        """The training plans in round order."""
        return list(self.whole_rounds.values())

    @property
    def whole_rounds(self) -> Mapping[int, TrainingPlan]:
        """The plans by round, with short rounds joined. Alone, a site gains nothing from restarting its optimizer."""
        joined: list[tuple[int, TrainingPlan]] = []
        for number, plan in sorted(self.all_plans.items(), reverse=True):  # fine-tuning counts the last ones
            is_short = 0 < plan.local_epochs < 1 and not self.is_of_own_code
            if is_short and joined and 0 < joined[-1][1].local_epochs <= 1 - plan.local_epochs / 2:
                _, later = joined.pop()
                steps = plan.local_steps + later.local_steps
                length = plan.local_epochs + later.local_epochs
                joined.append((number, replace(plan, local_steps=steps, local_epochs=length)))
            else:
                joined.append((number, plan))
        return dict(reversed(joined))


def begin(state_dir: Path, federation: Federation) -> None:
    """Start or resume the history of this federation, deleting the files of any other federation."""
    past = read_history(state_dir)
    if past is None or past.federation.manifest_digest != federation.manifest_digest:
        shutil.rmtree(state_dir / WORK, ignore_errors=True)
        past = None
    if past is None or not (state_dir / USED_FILE).exists():
        first = TrainingHistory(federation)
        past = replace(past or first, first_opt_outs=OptOutList.of(first.settings.data))
    settings = with_absolute_paths(json.loads(federation.load.config_json))
    _write(state_dir, _with_settings(replace(past, federation=federation), settings))


def read_history(state_dir: Path) -> TrainingHistory | None:
    """Read the history. Return None if the file is missing or corrupt, in which case nothing can be resumed."""
    try:
        content = current_history((state_dir / WORK / _FILE).read_bytes())
        past = _codec().validate_json(content)
        settings = current_settings(json.loads(past.federation.load.config_json))
        return _with_settings(past, located_in_state(settings, state_dir))
    except OSError, ValueError:
        return None


def with_absolute_paths(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings as they are stored, so that they hold in any working directory."""
    return with_paths(settings, paths_from(Path(), settings))


def absolute_data(data: DataConfig) -> DataConfig:
    """Return the data settings as they are stored."""
    return DataConfig.model_validate(with_absolute_paths({"data": data.model_dump(mode="json")})["data"])


def note_missed_rounds(config: WorkerConfig, result: FinalAdapter, num_examples: int) -> None:
    """Record the plans of the rounds before a late site joined, for its personalization and local-only baseline.

    That applies if they are at least half of all. The site's own rounds then had only a decayed learning rate.
    """
    past = read_history(config.state_dir)
    if past is None or result.plan is None or not result.round:
        return
    num_missed = min(past.plans, default=result.round + 1) - 1
    if 2 * num_missed < result.round:
        return
    try:
        check_plan(result.plan, "result:")
        check_evaluation(result.evaluation, "result:")
    except InvalidRequest as error:
        log.warning(_REFUSED, why=str(error))
        return
    steps = steps_of(result.plan, examples_in_round(result.plan, num_examples))
    if not (
        0 < steps <= config.policy.max_local_steps and 0 < result.plan.learning_rate <= config.policy.max_learning_rate
    ):
        log.warning(_REFUSED, why="it is outside policy.max_local_steps or policy.max_learning_rate")
        return
    plan = without_skew(result.plan if past.is_of_own_code else replace(result.plan, local_steps=max(1, int(steps))))
    numbers = range(1, min(num_missed, _MAX_ROUNDS) + 1)
    plans = {number: replace(plan, seed=plan.seed ^ number, part_number=number - 1) for number in numbers}
    _write(config.state_dir, replace(past, missed=plans, evaluation=result.evaluation))


def _with_settings(past: TrainingHistory, settings: Mapping[str, Any]) -> TrainingHistory:
    load = replace(past.federation.load, config_json=json.dumps(settings))
    return replace(past, federation=replace(past.federation, load=load))


def record_result(state_dir: Path, result: FinalAdapter) -> None:
    """Record the federation's final adapter."""
    past = read_history(state_dir)
    if past is not None:
        _write(state_dir, replace(past, newest=ReceivedAdapter.of(result)))


def record_best(state_dir: Path, result: FinalAdapter | None) -> None:
    """Record the adapter in BEST, from which a local pass starts, or that there is none."""
    if (past := read_history(state_dir)) is not None:
        _write(state_dir, replace(past, best=ReceivedAdapter.of(result) if result else None))


def record_task(state_dir: Path, task: Task, steps: int = 0, seconds: float = 0.0) -> None:
    """Record the adapter of a task and, if the site trained it for `steps` steps, the plan and the duration."""
    past = read_history(state_dir)
    if past is None:
        return
    trains_core = past.federation.load.order.trains_core
    newest = ReceivedAdapter(task.adapter, task.remainder, task.lora_rank, task.scaling, trains_core)
    # A discarded round's learning rate may be the reason for the rollback, so local training must not repeat it.
    kept = {number: plan for number, plan in past.plans.items() if number not in task.discarded_rounds}
    plans = kept if kept or steps else dict(past.plans)
    spared = past.spared
    if steps:
        now = held_out(past.settings.data)
        spared = now if spared is None or is_same_split(spared, now) else ""
        # A custom script gets its original plan again, because it may count in epochs.
        length = 0.0 if task.continues_round is None else task.plan.local_epochs  # only `whole_rounds` reads it
        counted = task.plan if past.is_of_own_code else replace(task.plan, local_steps=steps, local_epochs=length)
        plans[task.round] = without_skew(counted)
    took = {**past.seconds, task.round: seconds} if steps else past.seconds
    evaluation = task.evaluation if task.kind is TaskKind.EVALUATE or task.evaluation.metric else past.evaluation
    changed = replace(past, newest=newest, plans=plans, seconds=took, spared=spared, evaluation=evaluation)
    changed = replace(changed, best=None) if steps else changed
    if changed != past:
        _write(state_dir, changed)


def ask(state_dir: Path) -> None:
    """Request a personalized adapter from the worker that is running in this state folder."""
    (state_dir / WORK / _ASKED).touch()


def is_asked(state_dir: Path) -> bool:
    """Return whether a personalization request is pending."""
    return (state_dir / WORK / _ASKED).exists()


def answer(state_dir: Path) -> None:
    """Clear the pending personalization request."""
    (state_dir / WORK / _ASKED).unlink(missing_ok=True)


def _write(state_dir: Path, past: TrainingHistory) -> None:
    write_durably(state_dir / WORK / _FILE, _codec().dump_json(past))


def held_out(data: DataConfig) -> str:
    """Return a readable description that identifies the test split, or "" if a custom script supplies the data."""
    if data.test:
        path = Path(data.test).expanduser()
        return f"{data.test} ({f'{path.stat().st_size} bytes' if path.is_file() else data.test_split})"
    by_group = f", by {by}" if (by := data.group_column or data.group_by) and data.group_by != "none" else ""
    return f"{data.holdout_share:g} of {data.train}{by_group}" if data.train else ""


def is_same_split(one: str, other: str) -> bool:
    """Return whether two results of `held_out` agree, wherever the files are."""
    if _HUB_SPLIT.fullmatch(one) and _HUB_SPLIT.fullmatch(other):
        return one == other
    return _DIRECTORY.sub(r"\1", one) == _DIRECTORY.sub(r"\1", other)


def with_test_of(data: DataConfig, asked: DataConfig | None) -> DataConfig:
    """Return the site's data settings with the test file of the requester's settings.

    A different holdout of the training data is ignored, because the adapters may have been trained on it.
    """
    if asked is None or not asked.test:
        return data
    return data.model_copy(update={"test": asked.test, "test_split": asked.test_split})


def with_opt_outs_of(data: DataConfig, other: DataConfig) -> DataConfig:
    """Return the data settings with the list of opt-outs of the other settings, if those have one."""
    if other.opt_out is None:
        return data
    groups = () if data.has_groups else ("group_column", "group_by")
    return data.model_copy(
        update={key: getattr(other, key) for key in ("opt_out", "opt_out_may_match_nobody", *groups)}
    )


def record_opt_outs(state_dir: Path, past: TrainingHistory, asked: DataConfig) -> None:
    """Make a list of opt-outs that was set after the worker's last start hold for every later personalization."""
    settings = past.settings.model_copy(update={"data": with_opt_outs_of(past.settings.data, asked)})
    _write(state_dir, _with_settings(past, settings.model_dump(mode="json")))


@cache
def _codec() -> TypeAdapter[TrainingHistory]:
    return TypeAdapter(TrainingHistory)
