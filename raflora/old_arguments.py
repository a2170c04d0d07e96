"""The keyword arguments and members of earlier releases, mapped to the current ones. `old_names.py` applies the tables.

A function in the table is wrapped when its module is imported, so that its own code knows only the current names.
`tests/unit/test_old_signatures.py` makes the old calls.
"""

from collections.abc import Callable, Mapping
from copy import copy
from dataclasses import dataclass, is_dataclass, replace
from functools import partial, wraps
from inspect import iscoroutinefunction
from operator import attrgetter
from types import ModuleType
from typing import Any, TypeAlias


@dataclass(frozen=True)
class _TrainingOption:
    """An argument that is now this field of the argument `options`."""

    field: str

    def added_to(self, options: Any, value: object) -> Any:
        from raflora.worker.trainer.training import TrainingOptions  # noqa: PLC0415 - that module is in the table

        values: dict[str, Any] = {self.field: value}
        return replace(options or TrainingOptions(), **values)


Keywords: TypeAlias = dict[str, Any]
# The current keyword; None if the argument has no effect now; or a function from the old value to current keywords.
Replacement: TypeAlias = str | Callable[[Any], Keywords] | _TrainingOption | None


def _update_options(masked: bool) -> Keywords:
    from raflora.cli.setup.init import UpdateOptions  # noqa: PLC0415 - that module is in the table

    return {"updates": UpdateOptions(masked=masked)}


def _defaults_of(spec: Any) -> Any:
    from raflora.common.recipe.defaults import defaults_of  # noqa: PLC0415 - it imports a module in the table

    return defaults_of(spec.name)


def _longest_step(plan: Any) -> float:
    from raflora.common.recipe.step_size import longest_step  # noqa: PLC0415 - it imports a module in the table

    return longest_step(plan)


_CORE_RANK: Mapping[str, Replacement] = {"core_beside": "extra_core_rank"}
_HAS_CORE: Mapping[str, Replacement] = {"core_beside": "has_extra_core"}
_PRECISION: Mapping[str, Replacement] = {"is_fine": lambda is_fine: {"precision": "fine" if is_fine else "coarse"}}
_TAKES: Mapping[str, Replacement] = {"takes_fine": "takes_configured"}
_CONTEXT: Mapping[str, Replacement] = {"foundation": "context"}
_HANDSHAKE: Mapping[str, Replacement] = {"welcome": "handshake"}
_RETRIER: Mapping[str, Replacement] = {"contact": "retrier"}
_MEANS: Mapping[str, Replacement] = {"means": "context"}
_INPUTS: Mapping[str, Replacement] = {"question": "inputs"}
_SPACE: Mapping[str, Replacement] = {"question": "space"}
_TLS: Mapping[str, Replacement] = {"papers": "tls_credentials"}
_BATCHING: Mapping[str, Replacement] = {name: _TrainingOption(name) for name in ("memory_batch", "group")}
_TRAINING: Mapping[str, Replacement] = {
    **_BATCHING,
    **{name: _TrainingOption(name) for name in ("blocks", "decays", "pruning", "replay", "momentum", "class_counts")},
    **{name: _TrainingOption(name) for name in ("stop", "checkpoints")},
    "last": _TrainingOption("cache"),
}

# Current module, without `raflora.`: {function, class or method: {old keyword: replacement}}.
ARGUMENTS: Mapping[str, Mapping[str, Mapping[str, Replacement]]] = {
    "common.tasks": {"TaskSpec": {"merges_by_moments": None, "splits_epochs": None}},
    "cli.diagnosis.self_test": {"checks_in": {"trouble": "failure"}},
    "cli.joining.preview": {"consent_settings": _HANDSHAKE, "data_lines": _HANDSHAKE, "upload_lines": _HANDSHAKE},
    "cli.planning.budget_costs": {"utility_curve_for": {"has_core_beside": "has_extra_core"}},
    "cli.planning.cost": {"aggregation_seconds": _INPUTS, "plan_federation": _INPUTS},
    "cli.planning.dp_forecast": {"forecast_private": _INPUTS},
    "cli.planning.footprint": {"StepSetting": _CORE_RANK},
    "cli.planning.probe": {"ProbeContext": _HANDSHAKE, "run_measurements": {**_SPACE, "bench": "context"}},
    "cli.planning.probe_screen": {"ProbeReport": _SPACE},
    "cli.planning.tables": {"PlanAssumptions": _INPUTS},
    "cli.results.card": {"card_of": {"edition": "details"}},
    "cli.results.report": {"ExportResult": {"edition": "details"}},
    "cli.setup.init": {"init": {"masked": _update_options}},
    "cli.setup.init_model": {"model_settings": {"asks": "ask"}},
    "common.lora.remainder": {name: _PRECISION for name in ("RemainderLayout", "QuantizedAdapter", "quantize_adapter")},
    "common.lora.tensor_file": {"check_header": {"layout": "expected"}},
    "common.text.disclosure": {"describe_update": _HAS_CORE},
    "common.transport.channel": {"rotating_server_credentials": _TLS},
    "coordinator.adjustments": {"roll_back": _CONTEXT},
    "coordinator.aggregation.method": {"Method": {"merge_taught": "merge_with_core"}},
    "coordinator.aggregation.stacking": {name: {"taught": "core_change"} for name in ("combine", "truncated_stack")},
    "coordinator.failover.standby_server": {
        "LeaderResources": {"place": "leadership"},
        "unless_stopped": {"place": "leadership"},
    },
    "coordinator.federation.rounds": {"Tally": {"updates": "done"}},
    "coordinator.federation.transitions.operating": {name: {"_now": "now"} for name in ("evict", "revoke", "withdraw")},
    "coordinator.global_adapter.publishing": {"Publisher.__init__": _CONTEXT},
    "coordinator.global_adapter.slices": {"Slices.remainder_of": _TAKES},
    "coordinator.identity.security": {"Security": _TLS},
    "coordinator.incoming.intake": {"Intake.__init__": _CONTEXT},
    "coordinator.incoming.updates": {
        f"{name}.__init__": _CONTEXT for name in ("MaskedUpdates", "UnmaskedUpdates", "StatisticsUploads")
    },
    "coordinator.membership.loading": {"PendingJoins.beside": {"tells_reasons": lambda tells: {"to_sites": not tells}}},
    "coordinator.secure_aggregation.relay": {
        "MaskedRounds.__init__": _CONTEXT,
        "MaskedTask": {"letters": "relayed_messages"},
    },
    "coordinator.service": {"Counters": {"refusals": None}, "CoordinatorService.next_task": _TAKES},
    "simulation.clients.local_work": {"LocalTask": _CORE_RANK},
    "simulation.engine.federation": {name: {"standing": "checkpoint"} for name in ("CheckpointUpdate", "publish_next")},
    "simulation.engine.personalization": {"FinishedFederation": {"standing": "checkpoint"}},
    "simulation.executors.pool": {"Pool": {"fleet": "backend"}},
    "simulation.executors.run_threads": {
        "RunThread": {"crew": "executor"},
        "ThreadExecutor": {"fleet": "backend", "onlooker": "observer"},
    },
    "simulation.runner": {"run_experiment": {"fleet": "backend"}},
    "worker.agent.context": {
        "JoinTerms": _CORE_RANK,
        "WorkerContext": {"contact": "retrier", "course": "curve_logger"},
        "record_egress": _MEANS,
        "record_refusal": _MEANS,
    },
    "worker.agent.enrollment": {"Renewal": _RETRIER, "admit": _RETRIER, "maintainer_of": _RETRIER},
    "worker.agent.final_adapter": {"fetch_result": _MEANS, "deliver_final_adapter": _MEANS},
    "worker.agent.guard.policy": {"check_handshake": _HANDSHAKE, "check_secure_aggregation": _HANDSHAKE},
    "worker.agent.guard.report_offer": {
        "offer_by_settings": _HANDSHAKE,
        "offered_reports": _HANDSHAKE,
        "offers_preprocessing": _HANDSHAKE,
        "preprocessing_to_send": _HANDSHAKE,
        "offered_layer": _HANDSHAKE,
    },
    "worker.agent.guard.validation": {"check_handshake": _HANDSHAKE},
    "worker.agent.lease": {"Lease": _RETRIER},
    "worker.agent.loop": {"Agent": _MEANS},
    "worker.agent.messages": {
        "HandshakeResult": {"hands_out_remainder": "gives_whole_adapter", "has_core_beside": "has_extra_core"}
    },
    "worker.agent.personalization.on_demand": {"request_personalization": {"on_standing": "on_progress"}},
    "worker.agent.personalization.scheduler": {"PersonalizationScheduler": _MEANS},
    "worker.agent.personalization.training": {"CandidateTraining": {"course": "reporter"}},
    "worker.agent.profiling.measurement": {"apply_probe": _HANDSHAKE},
    "worker.agent.profiling.proposal": {"propose": _SPACE},
    "worker.agent.secure_aggregation.participant": {"Participant": _TLS},
    "worker.agent.tasks.runner": {"TaskRunner": _MEANS},
    "worker.agent.transport.downloads": {"SliceCache": _RETRIER},
    "worker.agent.transport.uploads": {"send": _RETRIER, "submit": _RETRIER},
    "worker.trainer.dp.training": {"train_with_dp_sgd": _BATCHING},
    "worker.trainer.dry_run": {"put_adapter": _HAS_CORE, "measure": {"bench": "setup"}},
    "worker.trainer.slice_training": {"train_slice": _BATCHING},
    "worker.trainer.training": {"train": _TRAINING},
    "worker.trainer.model.adapter": {"write_adapter": _HAS_CORE, "read_update": _CORE_RANK},
    "worker.data.columns.detection": {"DetectedColumns": {"learnt": "target"}},
    "worker.data.records.conversations": {"RenderedConversation": {"learnt": "target_spans"}},
    "worker.data.records.turns": {"Message": {"is_learnt": "is_target"}},
    "worker.trainer_protocol": {"ModelOrder": _CORE_RANK, "Train": _CORE_RANK},
}
# The same for methods and attributes that are no keywords: {module: {class: {old name: current name}}}.
MEMBERS: Mapping[str, Mapping[str, Mapping[str, str | Callable[[Any], object]]]] = {
    "common.lora.training_plan": {"TrainingPlan": {"longest_muon_step": _longest_step}},
    "common.tasks": {
        "TaskSpec": {
            "merges_by_moments": lambda spec: _defaults_of(spec).merge == "moments",
            "muon_batch_size": lambda spec: _defaults_of(spec).batch_size,
            "needs_momentum": lambda spec: _defaults_of(spec).momentum,
            "needs_step_weights": lambda spec: _defaults_of(spec).step_weights,
            "splits_epochs": lambda spec: _defaults_of(spec).parts > 1,
        }
    },
    "coordinator.federation.state": {"Client": {"standing": "status"}, "State": {"standing_of": "status_of"}},
    "coordinator.initialization": {"CoordinatorContext": {"when_there_is_room": "retry_while_storage_is_blocked"}},
    "coordinator.manifest": {"Manifest": {"core_beside": "extra_core_rank"}},
    "coordinator.service": {
        "CoordinatorService": {"foundation": "context", "make_way": "release_client_id", "place": "leadership"}
    },
    "coordinator.stores.blobs": {"FileBlobs": {"trouble": "last_error"}},
    "coordinator.stores.object_store.bucket": {"Bucket": {"trouble": "last_error"}},
    "simulation.engine.run_store": {"RunStore": {"standing": "checkpoint"}},
    "worker.agent.lease": {"Lease": {"turn_to": "set_activity"}},
    "worker.agent.messages": {"HandshakeResult": {"core_beside": "extra_core_rank"}},
    "worker.agent.tasks.runner": {"TaskRunner": {"carry_out": "run"}},
    "worker.agent.transport.client": {"CoordinatorClient": {"papers": "tls_credentials"}},
    "worker.agent.transport.retry": {"Retrier": {"insist": "run"}},
    "worker.trainer.model.core_with_slice": {"CoreBeside": {"learnt": "effective_core"}},
    "worker.trainer.tasks.language.tokens": {"Tokens": {"said": "reference_text"}},
}


def accept_old_arguments(module: ModuleType) -> None:
    """Wrap the module's functions that are in the table. A class also gets its renamed members as properties."""
    key = module.__name__.removeprefix("raflora.")
    for name, members in MEMBERS.get(key, {}).items():
        for old, new in members.items():
            setattr(getattr(module, name), old, _alias_of(new) if isinstance(new, str) else property(new))
    for path, replacements in ARGUMENTS.get(key, {}).items():
        parent, _, name = path.rpartition(".")
        owner = getattr(module, parent) if parent else module
        if isinstance(found := getattr(owner, name), type):
            owner = found
            name = "__init__"
            _add_aliases(owner, replacements)
        setattr(owner, name, _translating(getattr(owner, name), replacements))


def _add_aliases(owner: type, replacements: Mapping[str, Replacement]) -> None:
    for old, new in replacements.items():
        if isinstance(new, str):
            setattr(owner, old, _alias_of(new))


def _alias_of(name: str) -> property:
    return property(attrgetter(name), partial(_assign, name))


def _assign(name: str, instance: object, value: object) -> None:
    setattr(instance, name, value)


def plan_of(plan: object) -> object:
    """Return a copy of a round's plan, which is already the plan that a worker reads."""
    return copy(plan)


def _translating(function: Callable[..., Any], replacements: Mapping[str, Replacement]) -> Callable[..., Any]:
    @wraps(function)
    def call(*arguments: Any, **keywords: Any) -> Any:
        if keywords and not replacements.keys().isdisjoint(keywords):
            is_replaced = function.__name__ == "__init__" and is_dataclass(arguments[0])
            keywords = _current_keywords(keywords, replacements, old_wins=is_replaced)
        return function(*arguments, **keywords)

    @wraps(function)
    async def call_async(*arguments: Any, **keywords: Any) -> Any:
        return await call(*arguments, **keywords)

    return call_async if iscoroutinefunction(function) else call


def _current_keywords(keywords: Keywords, replacements: Mapping[str, Replacement], *, old_wins: bool) -> Keywords:
    """Translate the keywords of a call. `old_wins` is for `dataclasses.replace`, which passes the current name too."""
    current = {name: value for name, value in keywords.items() if name not in replacements}
    for old in replacements.keys() & keywords.keys():
        new = replacements[old]
        if isinstance(new, _TrainingOption):
            current["options"] = new.added_to(current.get("options"), keywords[old])
            continue
        translated = {} if new is None else {new: keywords[old]} if isinstance(new, str) else new(keywords[old])
        if not old_wins and (twice := translated.keys() & current.keys()):
            raise TypeError(f"got both {old!r} and {min(twice)!r}, which replaces it")
        current |= translated
    return current
