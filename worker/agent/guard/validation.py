"""Validation of coordinator messages against fixed formats and limits, as pure functions independent of site policy.

Everything that the coordinator sends is validated here before it reaches a file name, the trainer or PEFT.
"""

import math
import re
from collections.abc import Sequence

from raflora.common.changes.references import ChangeTransfer
from raflora.common.errors import InvalidRequest, ProtocolTooOld
from raflora.common.lora.codec import WireDtype
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.modes import Protection, TrainedParts
from raflora.common.recipe.classifier import MAX_MUON_STEP
from raflora.common.recipe.round_plan import MAX_EPOCH_PARTS
from raflora.common.recipe.versions import VERSIONS
from raflora.common.reports.preprocessing import MAX_CHAT_TEMPLATE_CHARACTERS
from raflora.common.reports.quantities import REQUESTED
from raflora.common.reports.sums import ANSWER_SCORES
from raflora.common.secure_aggregation.narrow_words import MAX_BOUND, MIN_BOUND
from raflora.common.transport.transfer import check_digest
from raflora.common.version import PROTOCOL, PROTOCOL_OLDEST
from raflora.worker.agent.messages import (
    FinalAdapter,
    HandshakeResult,
    JoinResult,
    ModelRequest,
    Task,
    TaskKind,
    printable,
)
from raflora.worker.config import LAYER_PATTERN
from raflora.worker.policy_config import KNOWN_TASKS, LAYER_NAME
from raflora.worker.trainer_protocol import GENERATION, MATCHES, METHODS, EvaluationPlan

MAX_NAME_CHARACTERS = 100  # of a federation name
MAX_LABELS = 32_768  # ImageNet has 21,841
MAX_LABEL_CHARACTERS = 200
MAX_LABELS_CHARACTERS = 1 << 20  # all labels together; they must fit in one line of the trainer protocol
MAX_RANK_LEVELS = 64
MAX_RANK = 4096
MAX_LAYERS = 1024
MAX_LAYER_CHARACTERS = 200
MAX_LAYER_PATTERNS = 64  # each pattern is matched against every layer of the model
MAX_SCALING = 1e4  # lora_alpha / rank of any published recipe is below 1e3
MAX_BATCH_SIZE = 1 << 16
MAX_WARMUP_STEPS = 1_000_000
MAX_HEARTBEAT_SECONDS = 3600.0
MAX_NEW_TOKENS = 32_768  # per generated answer
MAX_EVALUATED_EXAMPLES = 1 << 32  # the maximum number of examples per client
_NAME = re.compile(r"[A-Za-z0-9._-]+")
_LAYER = re.compile(LAYER_NAME)
_PATTERN = re.compile(LAYER_PATTERN)
_SHOWN = 80  # maximum characters of an invalid value in a message


def check_handshake(handshake: HandshakeResult) -> None:
    """Raise InvalidRequest or ProtocolTooOld unless the handshake response is valid."""
    if not PROTOCOL_OLDEST <= handshake.protocol <= PROTOCOL:
        raise ProtocolTooOld(
            f"handshake: protocol {handshake.protocol}, but this worker speaks {PROTOCOL_OLDEST} to {PROTOCOL}"
        )
    if not _NAME.fullmatch(handshake.federation) or len(handshake.federation) > MAX_NAME_CHARACTERS:
        raise _invalid("handshake: federation", handshake.federation, "a short name of letters, digits, . _ -")
    if not 0 <= handshake.batch_size <= MAX_BATCH_SIZE:
        raise _invalid("handshake: batch_size", handshake.batch_size, f"up to {MAX_BATCH_SIZE}")
    if not 0 <= handshake.lora_dropout < 1:
        raise _invalid("handshake: lora_dropout", handshake.lora_dropout, "at least 0 and below 1")
    if handshake.trained_parts is TrainedParts.CORE and handshake.model.global_rank > MAX_RANK:
        raise _invalid("handshake: a core of rank", handshake.model.global_rank, f"up to {MAX_RANK}")
    if len(handshake.rank_levels) > MAX_RANK_LEVELS:
        raise InvalidRequest(f"handshake: {len(handshake.rank_levels)} rank levels; the limit is {MAX_RANK_LEVELS}")
    for level in handshake.rank_levels:
        if not 1 <= level <= MAX_RANK:
            raise _invalid("handshake: rank level", level, f"1 to {MAX_RANK}")
    if not 0 <= handshake.memory_share <= 1:
        raise _invalid("handshake: memory_share", handshake.memory_share, "above 0 and up to 1, or 0 for unset")
    _check_epsilon(handshake)
    _check_model(handshake.model)


def check_join_result(place: JoinResult) -> None:
    """Raise InvalidRequest unless the join response is valid."""
    check_digest(place.manifest_digest, "join: manifest")
    if not 0 < place.heartbeat_seconds <= MAX_HEARTBEAT_SECONDS:  # also rejects NaN
        raise _invalid("join: heartbeat_seconds", place.heartbeat_seconds, f"up to {MAX_HEARTBEAT_SECONDS:g}, above 0")
    if place.wire_dtype not in list(WireDtype):
        raise _invalid("join: wire dtype", place.wire_dtype, ", ".join(WireDtype))


def check_task(task: Task) -> None:
    """Raise InvalidRequest unless the task is valid, which ensures that its values can be passed to the trainer."""
    check_digest(task.adapter.digest, f"round {task.round}: slice")
    if task.remainder is not None:
        check_digest(task.remainder.digest, f"round {task.round}: remainder")
    for blob, usual in ((task.reference, task.adapter), (task.reference_remainder, task.remainder)):
        if blob is not None and (usual is None or blob.size_bytes != usual.size_bytes):
            raise _invalid(f"round {task.round}: size of the reference", blob.size_bytes, "that of the task's adapter")
    if task.transfer is not None:
        _check_transfer(task.transfer, f"round {task.round}:")
    if not 0 < task.scaling <= MAX_SCALING:
        raise _invalid(f"round {task.round}: scaling", task.scaling, f"up to {MAX_SCALING:g}, above 0")
    if not (task.max_change == 0 or 1 <= task.max_change < math.inf):
        raise _invalid(f"round {task.round}: max_change", task.max_change, "1 or more, or 0 for none")
    if task.kind is TaskKind.TRAIN:
        check_plan(task.plan, f"round {task.round}:")
    elif task.kind is TaskKind.EVALUATE:
        check_evaluation(task.evaluation, f"round {task.round}:")


def check_result(result: FinalAdapter) -> None:
    """Raise InvalidRequest unless the description of the final adapter is valid."""
    check_digest(result.adapter.digest, "result: slice")
    if result.remainder is not None:
        check_digest(result.remainder.digest, "result: remainder")
    if not 0 < result.scaling <= MAX_SCALING:
        raise _invalid("result: scaling", result.scaling, f"up to {MAX_SCALING:g}, above 0")


def _check_transfer(transfer: ChangeTransfer, whose: str) -> None:
    check_digest(transfer.replica_digest, f"{whose} replica")
    for patch in transfer.patches:
        check_digest(patch.base_digest, f"{whose} replica")
        check_digest(patch.digest, f"{whose} patch")
    bounds = transfer.change_bounds
    if len(bounds) not in (0, 2) or not all(MIN_BOUND <= bound <= MAX_BOUND for bound in bounds):
        raise _invalid(f"{whose} change_bounds", bounds, f"none, or two from {MIN_BOUND:g} to {MAX_BOUND:g}")


def _check_epsilon(handshake: HandshakeResult) -> None:
    is_possible = 0 < handshake.epsilon <= 100 and handshake.trains_core and handshake.min_organisations
    if handshake.protection is Protection.PRIVATE and not is_possible:
        raise _invalid("handshake: epsilon", handshake.epsilon, "up to 100, with cores and secure aggregation")


def check_plan(plan: TrainingPlan, whose: str) -> None:
    """Raise InvalidRequest unless the plan's values can be passed to the trainer. `whose` starts the message."""
    if not 1 <= plan.batch_size <= MAX_BATCH_SIZE:
        raise _invalid(f"{whose} batch_size", plan.batch_size, f"1 to {MAX_BATCH_SIZE}")
    numbers = {
        "learning_rate": plan.learning_rate,
        "local_epochs": plan.local_epochs,
        "weight_decay": plan.weight_decay,
        "max_grad_norm": plan.max_grad_norm,
    }
    for name, number in numbers.items():
        if not (math.isfinite(number) and number >= 0):
            raise _invalid(f"{whose} {name}", number, "a finite number, not negative")
    if not 0 <= plan.lora_dropout < 1:
        raise _invalid(f"{whose} lora_dropout", plan.lora_dropout, "at least 0 and below 1")
    if not 0 <= plan.muon_step <= MAX_MUON_STEP:  # also rejects NaN
        raise _invalid(f"{whose} muon_step", plan.muon_step, f"0 to {MAX_MUON_STEP:g}")
    if plan.epoch_parts > MAX_EPOCH_PARTS:
        raise _invalid(f"{whose} epoch_parts", plan.epoch_parts, f"at most {MAX_EPOCH_PARTS}")
    if not 0 <= plan.warmup_steps <= MAX_WARMUP_STEPS:
        raise _invalid(f"{whose} warmup_steps", plan.warmup_steps, f"0 to {MAX_WARMUP_STEPS}")
    _check_recipe(plan, whose)


def _check_recipe(plan: TrainingPlan, whose: str) -> None:
    if plan.recipe_name and plan.recipe_name not in VERSIONS:
        raise _invalid(f"{whose} recipe", plan.recipe_name, f"{' or '.join(VERSIONS)}; upgrade raflora")
    if plan.uses_adapter_muon and not plan.recipe.is_chat:  # an unchanged update would hide no other in a sum
        raise _invalid(f"{whose} recipe", plan.recipe_name, "one with steps for uses_adapter_muon")
    if plan.skew_factor and not plan.recipe.min_skew_factor <= plan.skew_factor <= 1:
        raise _invalid(f"{whose} skew_factor", plan.skew_factor, f"0, or {plan.recipe.min_skew_factor:g} to 1")


def check_evaluation(plan: EvaluationPlan, whose: str) -> None:
    """Raise InvalidRequest unless the plan can be passed to the trainer."""
    if plan.method not in (*METHODS, *REQUESTED):
        raise _invalid(f"{whose} evaluation method", plan.method, ", ".join(METHODS))
    if plan.match not in MATCHES:
        raise _invalid(f"{whose} evaluation match", plan.match, ", ".join(MATCHES))
    fewest = 1 if plan.method in (GENERATION, ANSWER_SCORES) else 0
    if not fewest <= plan.max_new_tokens <= MAX_NEW_TOKENS:
        raise _invalid(f"{whose} max_new_tokens", plan.max_new_tokens, f"{fewest} to {MAX_NEW_TOKENS}")
    if not 0 <= plan.max_examples <= MAX_EVALUATED_EXAMPLES:
        raise _invalid(f"{whose} max_examples", plan.max_examples, f"0 (all) to {MAX_EVALUATED_EXAMPLES}")


def _check_model(model: ModelRequest) -> None:
    if model.base_model_digest:
        check_digest(model.base_model_digest, "handshake: base model")
    if model.task not in KNOWN_TASKS:
        raise _invalid("handshake: task", model.task, ", ".join(KNOWN_TASKS))
    if len(model.chat_template) > MAX_CHAT_TEMPLATE_CHARACTERS:
        raise _invalid("handshake: chat template", model.chat_template, f"{MAX_CHAT_TEMPLATE_CHARACTERS} characters")
    if model.global_rank < 1:
        raise InvalidRequest(f"handshake: global rank {model.global_rank}, expected at least 1")
    if len(model.labels) > MAX_LABELS or sum(map(len, model.labels)) > MAX_LABELS_CHARACTERS:
        raise InvalidRequest(f"handshake: {len(model.labels)} labels; the limit is {MAX_LABELS} short labels")
    if len(set(model.labels)) != len(model.labels):
        raise InvalidRequest("handshake: a label appears twice")
    for label in model.labels:
        if not label.isprintable() or not 0 < len(label) <= MAX_LABEL_CHARACTERS:
            raise _invalid("handshake: label", label, f"1 to {MAX_LABEL_CHARACTERS} printable characters")
    patterns = [name for name in model.target_modules if not _LAYER.fullmatch(name)]
    if len(patterns) > MAX_LAYER_PATTERNS:
        raise InvalidRequest(f"handshake: {len(patterns)} patterns; the limit is {MAX_LAYER_PATTERNS}")
    _check_layers("target_modules", model.target_modules, _PATTERN, "a layer name or suffix; * and ? are allowed")
    _check_layers("modules_to_save", model.modules_to_save, _LAYER, "a layer name or suffix; no pattern")


def _check_layers(what: str, names: Sequence[str], form: re.Pattern[str], expected: str) -> None:
    if len(names) > MAX_LAYERS:
        raise InvalidRequest(f"handshake: {len(names)} {what}; the limit is {MAX_LAYERS}")
    for name in names:
        if len(name) > MAX_LAYER_CHARACTERS or not form.fullmatch(name):
            raise _invalid(f"handshake: {what}", name, expected)


def _invalid(what: str, found: object, expected: str) -> InvalidRequest:
    return InvalidRequest(f"{what} {printable(repr(found), _SHOWN)}; expected: {expected}")
