"""The operator's changes to a running federation: validates new settings, and finds the kept adapters."""

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import asdict
from hashlib import sha256
from typing import Any

from pydantic import ValidationError

from raflora.common.errors import ConfigError, CorruptStore, InvalidRequest, UnknownBlob
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import encode
from raflora.common.settings import Section
from raflora.common.text.formatting import plain
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.provenance import may_return_to
from raflora.coordinator.federation.requests import ChangeTraining, Retrain, RollBack
from raflora.coordinator.federation.schedule import LENGTH_SETTINGS
from raflora.coordinator.federation.state import State
from raflora.coordinator.federation.step import Transition
from raflora.coordinator.global_adapter.slices import read_global_adapter
from raflora.coordinator.initialization import CoordinatorContext
from raflora.coordinator.manifest import ADJUSTABLE, training_of
from raflora.coordinator.settings_checks import check_secure_aggregation, check_time_limit
from raflora.coordinator.settings_rules import passes_of

NUM_ROUNDS = "rounds.num_rounds"
PASSES = "rounds.passes"
FINISH_IN = "rounds.finish_in"
KEYS = (*(f"training.{name}" for name in ADJUSTABLE), PASSES, NUM_ROUNDS, FINISH_IN)
STEP_SETTINGS = ("local_steps", "local_epochs", "batch_size")
_MAX_BATCH_SIZE = 1 << 16  # workers reject a larger one
_MAX_STEPS = (1 << 32) - 1  # the most that a task can carry


def change_request(config: CoordinatorConfig, state: State, given: Mapping[str, str]) -> ChangeTraining:
    """Parse and validate settings, given as text by their full keys. Raises InvalidRequest."""
    if (unknown := sorted(given.keys() - set(KEYS))) or not given:
        found = f"{plain(unknown[0], 80)} cannot be set while a federation runs" if given else "no setting is given"
        raise InvalidRequest(f"{found}; expected one of {', '.join(KEYS)}")
    initial = training_of(config.training)
    current = {name: value for name, value in asdict(state.training or initial).items() if name in ADJUSTABLE}
    current |= {"local_epochs": 1.0} if state.training and state.training.passes else {}  # not the planned length
    wanted: dict[str, Any] = {name: given[f"training.{name}"] for name in ADJUSTABLE if f"training.{name}" in given}
    if "local_epochs" in wanted and current["local_steps"]:
        wanted.setdefault("local_steps", 0)  # otherwise the epochs would have no effect
    training = _validated("training", config.training, {**current, **wanted})
    if training.batch_size > _MAX_BATCH_SIZE or training.local_steps > _MAX_STEPS:
        raise InvalidRequest(
            f"training: at most batch_size {_MAX_BATCH_SIZE} and local_steps {_MAX_STEPS} are possible"
        )
    if config.aggregation.masked:
        _check_with(check_secure_aggregation, config, training=training)
    num_rounds = 0
    if NUM_ROUNDS in given:
        num_rounds = _validated("rounds", config.rounds, {"num_rounds": given[NUM_ROUNDS]}).num_rounds or 0
    finish_in = ""
    if FINISH_IN in given:
        rounds = _validated("rounds", config.rounds, {"finish_in": given[FINISH_IN]})
        _check_with(check_time_limit, config, rounds=rounds)
        finish_in = rounds.finish_in
    passes = _passes(config, given) if PASSES in given else 0.0
    return ChangeTraining(initial, {name: getattr(training, name) for name in wanted}, num_rounds, finish_in, passes)


def _check_with(check: Callable[[CoordinatorConfig], None], config: CoordinatorConfig, **sections: Section) -> None:
    try:
        check(config.model_copy(update=sections))
    except ConfigError as error:
        raise InvalidRequest(str(error)) from None


def _passes(config: CoordinatorConfig, given: Mapping[str, str]) -> float:
    if given.keys() & {NUM_ROUNDS, *(f"training.{name}" for name in LENGTH_SETTINGS)} or not passes_of(config):
        raise InvalidRequest(f"{PASSES}: other settings fix the number or length of the rounds; set {NUM_ROUNDS}")
    return _validated("rounds", config.rounds, {"passes": given[PASSES]}).passes or 0.0


def kept_rounds(state: State, keep_rounds: int) -> list[int]:
    """Return the rounds whose adapters are not deleted, in ascending order."""
    required = state.required_blobs
    records = (state.initial, *state.history)
    kept = (r.number for r in records if r and (r.number > state.round - keep_rounds or r.adapter_digest in required))
    return [number for number in kept if may_return_to(state, number)]


async def roll_back(context: CoordinatorContext, number: int) -> Transition:
    """Make a kept adapter the global one. Raises InvalidRequest if it is gone, or CorruptStore if it is damaged."""
    state = context.engine.state
    kept = kept_rounds(state, context.config.store.keep_rounds)
    wanted = {number, *state.lineage_of(number)} if number in kept else set()  # any of them may become the best one
    digests = {each: record.adapter_digest for each in kept if each in wanted and (record := state.record_of(each))}
    with ExitStack() as pins:
        for digest in digests.values():
            pins.enter_context(context.pinned(digest))
        for each, digest in digests.items():
            try:
                await context.in_store(context.blobs.verify, digest)
            except UnknownBlob:  # store.keep_rounds was lower when the adapter was due for deletion
                kept.remove(each)
            except CorruptStore:
                if each == number:
                    raise
                kept.remove(each)
        if number in kept:
            initial = training_of(context.known_manifest.training)
            return await context.engine.submit(RollBack(initial, number, tuple(sorted(wanted.intersection(kept)))))
    why = "has not been published" if number > state.round else "is no longer kept (store.keep_rounds)"
    why = why if may_return_to(state, number) else "may hold data of a site that has been removed"
    others = f"the kept rounds are {', '.join(map(str, kept))}" if kept else "no round is kept yet"
    raise InvalidRequest(f"the adapter of round {number} {why}; {others}")


@asynccontextmanager
async def retraining_without(context: CoordinatorContext, clients: tuple[str, ...]) -> AsyncIterator[Retrain]:
    """Yield the request to go on without these clients, and keep the adapters that it may choose meanwhile."""
    state = context.engine.state
    kept = []
    start = await context.on_disk(_start_without_head, context, state)
    with ExitStack() as pins:
        pins.enter_context(context.pinned(sha256(start).hexdigest()))
        digest = await context.in_store(context.blobs.put, start)
        for number in filter(None, kept_rounds(state, context.config.store.keep_rounds)):
            pins.enter_context(context.pinned(state.history[number - 1].adapter_digest))
            with suppress(UnknownBlob, CorruptStore):
                await context.in_store(context.blobs.verify, state.history[number - 1].adapter_digest)
                kept.append(number)
        yield Retrain(training_of(context.known_manifest.training), clients, tuple(kept), digest)


def _start_without_head(context: CoordinatorContext, state: State) -> bytes:
    """Return the initial adapter. That of a warm start keeps all but an output layer that was computed."""
    manifest = context.known_manifest
    start = manifest.first_adapter()
    layer = manifest.closed_form_layer
    if manifest.warm_start is not None and state.initial is not None:
        warm = read_global_adapter(context.blobs, manifest, state.initial.adapter_digest)
        was_computed = state.freezes_head or any(each.dropped_head for each in state.retrainings)
        prefix = f"{layer.name}." if layer is not None and was_computed else ()
        untrained = {name: tensor for name, tensor in start.tensors.items() if name.startswith(prefix)}
        start = Adapter(warm.modules, {**warm.tensors, **untrained})
    return encode(start)


def _validated[Settings: Section](name: str, section: Settings, values: Mapping[str, Any]) -> Settings:
    try:
        return section.model_validate({**section.model_dump(), **values})
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        why = first["msg"].removeprefix("Value error, ")
        raise InvalidRequest(f"{name}.{first['loc'][0]} = {plain(str(first['input']), 80)}: {why}") from None
