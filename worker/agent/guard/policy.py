"""Site policy checks, as pure functions that raise PolicyRefused for any request outside the policy.

Nothing that the coordinator sends can relax these checks. validation.py checks that its messages are well-formed,
independently of the policy.
"""

import math
from collections.abc import Iterable
from typing import Any

from raflora.common.errors import RafloraError
from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.core_matrix import lora_rank_like
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.modes import Protection
from raflora.common.recipe.epoch_parts import examples_in_round
from raflora.common.reports.quantities import SWITCHED
from raflora.common.reports.sums import ANSWER_SCORES
from raflora.common.secure_aggregation.roster import MIN_BATCHES, smaller_batch_advice
from raflora.common.text.formatting import first_few
from raflora.worker.agent.messages import HandshakeResult, Task, TaskKind
from raflora.worker.config import WorkerConfig
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy
from raflora.worker.site_state.egress import SentSoFar
from raflora.worker.trainer_protocol import GENERATION

SECURE_TERMS = ("require_masked", "min_organisations")
_SHOWN = 8  # maximum number of list entries in a message

_TOO_SHORT = "with so little training, individual updates can be recovered from the sum"
Names = tuple[str, ...]


class PolicyRefused(RafloraError):
    """The coordinator requested something that the site policy does not allow."""

    code = "FAILED_PRECONDITION"
    reason = "policy_refused"


def stricter(one: SitePolicy, other: SitePolicy) -> SitePolicy:
    """Return the policy that allows only what both policies allow. The argument order does not matter."""
    switches = (quantity.setting for quantity in SWITCHED)
    given = one.model_fields_set | other.model_fields_set
    # A term of secure aggregation that neither policy sets stays unset (agreed_protection.py).
    terms = {key: max(getattr(one, key), getattr(other, key)) for key in given.intersection(SECURE_TERMS)}
    return SitePolicy(
        **dict[str, Any]({key: _if_both(getattr(one, key), getattr(other, key)) for key in switches}),
        **terms,
        allowed_federations=_in_both(one.allowed_federations, other.allowed_federations),
        allowed_manifests=_in_both(one.allowed_manifests, other.allowed_manifests),
        allowed_initial_adapters=_in_both(one.allowed_initial_adapters, other.allowed_initial_adapters),
        allowed_base_models=_in_both(one.allowed_base_models, other.allowed_base_models),
        allowed_tasks=_in_both(one.allowed_tasks, other.allowed_tasks),
        allowed_target_modules=_layers_in_both(one.allowed_target_modules, other.allowed_target_modules),
        allowed_modules_to_save=_layers_in_both(one.allowed_modules_to_save, other.allowed_modules_to_save),
        max_rank=min(one.max_rank, other.max_rank),
        max_update_bytes=min(one.max_update_bytes, other.max_update_bytes),
        max_local_steps=min(one.max_local_steps, other.max_local_steps),
        max_learning_rate=min(one.max_learning_rate, other.max_learning_rate),
        max_task_seconds=min(one.max_task_seconds, other.max_task_seconds),
        max_tasks_per_day=_least(one.max_tasks_per_day, other.max_tasks_per_day),
        max_updates=_least(one.max_updates, other.max_updates),
        max_evaluations=_least(one.max_evaluations, other.max_evaluations),
        min_examples=max(one.min_examples, other.min_examples),
        may_train_token_layers=one.may_train_token_layers and other.may_train_token_layers,
        max_new_tokens=min(one.max_new_tokens, other.max_new_tokens),
        may_send_metrics=one.may_send_metrics and other.may_send_metrics,
        may_send_gain=_if_both(one.may_send_gain, other.may_send_gain),
        may_send_own_results=_if_both(one.may_send_own_results, other.may_send_own_results),
        may_send_preprocessing=_if_both(one.may_send_preprocessing, other.may_send_preprocessing),
        may_send_retention=_if_both(one.may_send_retention, other.may_send_retention),
        may_send_clearance=_if_both(one.may_send_clearance, other.may_send_clearance),
        min_cell_size=max(one.min_cell_size, other.min_cell_size),
        min_class_records=max(one.min_class_records, other.min_class_records),
        require_offline=one.require_offline or other.require_offline,
        privacy=_more_private(one.privacy, other.privacy),
        allowed_organisations=_in_both(one.allowed_organisations, other.allowed_organisations),
        allowed_keys=_in_both(one.allowed_keys, other.allowed_keys),
    )


def check_handshake(policy: SitePolicy, handshake: HandshakeResult) -> None:
    """Raise PolicyRefused unless the federation and its model are allowed. Runs before anything is loaded."""
    model = handshake.model
    _check_listed("federation", handshake.federation, policy.allowed_federations, "allowed_federations")
    if model.base_model_digest:
        check_base_model(policy, model.base_model_digest, f"the federation {handshake.federation}")
    if digest := handshake.initial_adapter_digest:
        _check_listed("a warm start from adapter", digest, policy.allowed_initial_adapters, "allowed_initial_adapters")
    _check_listed("task", model.task, policy.allowed_tasks, "allowed_tasks")
    for name in model.target_modules:
        _check_layer("target_modules", name, policy.allowed_target_modules)
    for name in model.modules_to_save:
        _check_layer("modules_to_save", name, policy.allowed_modules_to_save)


def check_secure_aggregation(policy: SitePolicy, handshake: HandshakeResult) -> None:
    """Raise PolicyRefused unless the federation's secure aggregation meets this site's requirements."""
    if policy.demands_masks and not handshake.protection.is_masked:
        raise PolicyRefused(
            "site policy: secure aggregation is required, but this federation's coordinator sees every site's "
            "update; the operator can set aggregation.masked when initializing a federation, or the site can agree "
            "by setting policy.require_masked = false and removing any min_organisations, allowed_organisations and "
            "allowed_keys (`raflora docs secure-aggregation`)"
        )
    if 0 < handshake.min_organisations < policy.min_organisations:
        raise PolicyRefused(
            f"site policy: this federation reveals sums of {handshake.min_organisations} organizations, but this "
            f"site's min_organisations is {policy.min_organisations}; the operator can initialize a federation with "
            f"aggregation.min_organisations = {policy.min_organisations}, or the site can agree by setting "
            f"policy.min_organisations = {handshake.min_organisations}"
        )


def check_partner(policy: SitePolicy, organisation: str, key_digest: str) -> None:
    """Raise PolicyRefused unless this member is an allowed secure aggregation partner."""
    _check_listed("a sum with organization", organisation, policy.allowed_organisations, "allowed_organisations")
    _check_listed(f"a sum with {organisation}, whose key is", key_digest, policy.allowed_keys, "allowed_keys")


def check_base_model(policy: SitePolicy, digest: str, whose: str) -> None:
    """Raise PolicyRefused unless the base model is allowed. `whose` names the digest's source in the message."""
    allowed = policy.allowed_base_models
    if allowed is not None and digest not in allowed:
        raise PolicyRefused(
            f"site policy: {whose} is the base model {digest[:12] or '(no digest)'}; "
            f"policy.allowed_base_models allows {_listed(known[:12] for known in allowed)}"
        )


def check_examples(policy: SitePolicy, num_examples: int, what: str = "training") -> None:
    """Raise PolicyRefused if the site has too few examples to hide an individual one. `what` names the split."""
    if num_examples < policy.min_examples:
        raise PolicyRefused(
            f"site policy: {num_examples} {what} examples, but min_examples is {policy.min_examples}; not joined"
        )


def check_manifest(policy: SitePolicy, digest: str) -> None:
    """Raise PolicyRefused unless this manifest is allowed."""
    _check_listed("manifest", digest, policy.allowed_manifests, "allowed_manifests")


def check_core(policy: SitePolicy, spec: AdapterSpec, rank: int) -> None:
    """Raise PolicyRefused if core matrices of this rank have more parameters than LoRA factors of `max_rank`."""
    if (alike := lora_rank_like(spec, rank)) > policy.max_rank:
        raise PolicyRefused(
            f"site policy: this federation trains core matrices of rank {rank}, which have as many parameters as LoRA "
            f"factors of rank {alike}; max_rank is {policy.max_rank}"
        )


def check_task(
    policy: SitePolicy,
    task: Task,
    *,
    max_rank: int,
    num_examples: int,
    num_test_examples: int,
    evaluates_only: bool = False,
    core_rank: int = 0,
    protection: Protection = Protection.PLAIN,
) -> None:
    """Raise PolicyRefused unless the task is within the site's limits.

    `max_rank` is the rank that this worker offered. `core_rank` is the rank of the core matrices fixed at join time, or
    0 if LoRA factors are trained. `num_examples` and `num_test_examples` are the sizes of the training and test splits.
    With `evaluates_only`, every task but an evaluation is refused. `protection` is that of the task's values.
    """
    check_rank(policy, task, max_rank=max_rank, core_rank=core_rank)
    is_noised = protection is Protection.PRIVATE
    if task.kind is TaskKind.EVALUATE:
        (_check_noised_evaluation if is_noised else _check_evaluation)(policy, task, num_test_examples)
    elif evaluates_only:
        raise PolicyRefused(f"site policy: round {task.round} asks for training; this worker is an evaluator")
    elif task.kind is TaskKind.TRAIN and not is_noised:  # a noised sum of gradients takes no local steps
        _check_training(policy, task, num_examples)


def _check_training(policy: SitePolicy, task: Task, num_examples: int) -> None:
    if task.steps_changed and policy.privacy is not None and policy.allowed_manifests is not None:
        # The privacy accounting assumes steps that do not depend on earlier results.
        raise PolicyRefused(
            f"site policy: round {task.round} asks for other steps or another batch size than the manifest that this "
            "site has pinned for its privacy budget"
        )
    if not 0 < task.plan.learning_rate <= policy.max_learning_rate:
        raise _refusal(task, "learning rate", task.plan.learning_rate, f"at most {policy.max_learning_rate}")
    steps = steps_of(task.plan, num_examples)
    if not 0 < steps <= policy.max_local_steps:
        if policy.hides_num_examples and not task.plan.local_steps:  # the step count would reveal the record count
            allowed = f"the equivalent of 1 to {policy.max_local_steps} optimizer steps"
            raise _refusal(task, "local epochs", task.plan.local_epochs, allowed)
        raise _refusal(task, "optimizer steps", steps, f"1 to {policy.max_local_steps}")


def check_rank(policy: SitePolicy, task: Task, *, max_rank: int, core_rank: int) -> None:
    """Raise PolicyRefused unless the task's rank is allowed. The arguments are as in `check_task`."""
    fewest, most = (core_rank, core_rank) if core_rank else (1, min(policy.max_rank, max_rank))
    if not fewest <= task.lora_rank <= most:
        raise _refusal(task, "rank", task.lora_rank, f"{fewest} to {most}")


def _check_evaluation(policy: SitePolicy, task: Task, num_test_examples: int) -> None:
    if not policy.may_send_metrics:
        raise PolicyRefused(f"site policy: round {task.round} asks for an evaluation; no metrics leave this site")
    asked = task.evaluation.max_new_tokens
    allowed = policy.max_new_tokens
    if task.evaluation.method == GENERATION and asked > allowed:
        raise _refusal(task, "new tokens", asked, f"at most {allowed}")
    _check_sample_size(policy, task)
    fewest = policy.min_examples
    if num_test_examples < fewest:
        found = "too few" if policy.hides_num_examples else num_test_examples
        raise PolicyRefused(
            f"site policy: round {task.round} asks for an evaluation, but there are {found} test examples "
            f"here and min_examples is {fewest}; metrics over fewer examples do not leave this site"
        )


def _check_sample_size(policy: SitePolicy, task: Task) -> None:
    """Metrics over only a few records reveal those records."""
    most = task.evaluation.max_examples
    if 0 < most < policy.min_examples:
        raise _refusal(task, "an evaluation with max_examples", most, f"at least {policy.min_examples} (min_examples)")


def _check_noised_evaluation(policy: SitePolicy, task: Task, num_test_examples: int) -> None:
    if not policy.sends_noised_counts:
        raise PolicyRefused(f"site policy: round {task.round} asks for an evaluation; no metrics leave this site")
    if task.evaluation.method == ANSWER_SCORES:  # any other noised sum reads all records
        _check_sample_size(policy, task)
    if num_test_examples < policy.min_examples:
        raise PolicyRefused(
            f"site policy: round {task.round} asks for an evaluation; it has fewer than {policy.min_examples} test "
            "records (policy.min_examples); to be scored, give the site more with data.test"
        )


def check_summed(task: Task, min_organisations: int, what: str) -> None:
    """Raise PolicyRefused unless the task is a secure sum over `min_organisations`. `what` names its values."""
    if task.masked is None or task.masked.min_organisations < min_organisations:
        raise PolicyRefused(
            f"site policy: round {task.round} asks for {what} that are not summed over {min_organisations} "
            "organizations, as this worker was promised when it joined"
        )


def check_masked_task(
    task: Task,
    min_organisations: int,
    num_examples: int,
    *,
    has_cursor: bool = False,
) -> None:
    """Raise PolicyRefused if the task would reveal more than a secure sum over `min_organisations` organizations.

    With a cursor, a site trains at least a whole block,
    however short the round is.
    """
    found = 0 if task.masked is None else task.masked.min_organisations
    is_statistics = task.kind is TaskKind.STATISTICS
    if is_statistics and task.masked is not None and not min_organisations:
        # A secure sum includes the smallest classes, and this one could consist of this site alone.
        raise PolicyRefused("site policy: masked head statistics are requested, but this worker joined without masks")
    if task.kind is not TaskKind.EVALUATE and found < min_organisations:
        unmasked = "head statistics that are not masked" if is_statistics else "an update that is not masked"
        asked = f"a sum of {found} organizations" if found else unmasked
        raise PolicyRefused(
            f"site policy: round {task.round} asks for {asked}; this worker joined for secure aggregation with sums of "
            f"{min_organisations} or more"
        )
    if task.kind is TaskKind.TRAIN and task.masked is not None:
        check_batches(num_examples, task.plan.batch_size)
        steps = steps_of(task.plan, examples_in_round(task.plan, num_examples))
        if steps < MIN_BATCHES and not (has_cursor and task.plan.skips_rounds):
            raise PolicyRefused(
                f"secure aggregation: round {task.round} trains for {steps:g} of the {MIN_BATCHES} steps that are "
                f"needed; {_TOO_SHORT}"
            )


def check_batches(num_examples: int, batch_size: int) -> None:
    """Raise PolicyRefused if the site has too few batches for secure aggregation to hide its update."""
    if (batches := math.ceil(num_examples / max(1, batch_size))) < MIN_BATCHES:
        raise PolicyRefused(
            f"secure aggregation: this site's records fill {batches} of the {MIN_BATCHES} batches of {batch_size} that "
            f"are needed; {_TOO_SHORT}. {smaller_batch_advice(num_examples)}"
        )


def check_size(policy: SitePolicy, task: Task, size_bytes: int) -> None:
    """Raise PolicyRefused if the task's download or update exceeds `max_update_bytes`."""
    if size_bytes > policy.max_update_bytes:
        raise _refusal(task, "bytes", size_bytes, f"at most {policy.max_update_bytes}")


def check_budget(policy: SitePolicy, task: Task, spent: SentSoFar) -> None:
    """Raise PolicyRefused if the site has reached its limit on the number of results sent."""
    is_evaluation = task.kind is TaskKind.EVALUATE
    in_all = spent.evaluations if is_evaluation else spent.updates
    limit = policy.max_evaluations if is_evaluation else policy.max_updates
    if limit is not None and in_all >= limit:
        raise PolicyRefused(f"site policy: {in_all} {task.kind.value} results were sent; {limit} are allowed in total")
    if policy.max_tasks_per_day is not None and spent.last_day >= policy.max_tasks_per_day:
        raise PolicyRefused(
            f"site policy: {spent.last_day} results were sent within a day; {policy.max_tasks_per_day} are allowed"
        )


def has_budget(policy: SitePolicy) -> bool:
    """Return whether the policy limits the number of results sent."""
    return any(limit is not None for limit in (policy.max_tasks_per_day, policy.max_updates, policy.max_evaluations))


def has_builtin_steps(config: WorkerConfig) -> bool:
    """Return whether the site trains with neither DP-SGD nor a custom script, which choose their own records."""
    return config.policy.privacy is None and not config.trainer.script


def freezes_token_layers(policy: SitePolicy, handshake: HandshakeResult) -> bool:
    """Return whether the federation or the site leaves the token layers untrained."""
    return handshake.freezes_token_layers or not policy.may_train_token_layers


def min_round_examples(config: WorkerConfig, handshake: HandshakeResult) -> int:
    """Return the fewest examples of a short round, or 0 if the site takes none. They would use up its result limit."""
    takes_them = handshake.plans_rounds and has_builtin_steps(config) and not has_budget(config.policy)
    return config.policy.min_examples if takes_them else 0


def steps_of(plan: TrainingPlan, num_examples: int) -> float:
    """Return the number of optimizer steps that a plan takes on `num_examples`, or infinity if it is undefined."""
    if plan.local_steps:
        return plan.local_steps
    if plan.batch_size < 1 or not math.isfinite(plan.local_epochs):
        return math.inf
    steps = math.ceil(num_examples / plan.batch_size) * plan.local_epochs
    return math.ceil(steps) if math.isfinite(steps) else math.inf


def _refusal(task: Task, what: str, found: float, allowed: str) -> PolicyRefused:
    return PolicyRefused(f"site policy: round {task.round} asks for {what} {found:g}; {allowed} is allowed here")


def _check_listed(what: str, found: str, allowed: Names | None, key: str) -> None:
    if allowed is not None and found not in allowed:
        raise PolicyRefused(f"site policy: {what} {found!r}; policy.{key} allows {_listed(allowed)}")


def _check_layer(what: str, found: str, allowed: Names | None) -> None:
    if allowed is not None and not any(_is_within(found, name) for name in allowed):
        raise PolicyRefused(f"site policy: {what} {found!r}; policy.allowed_{what} allows {_listed(allowed)}")


def _listed(names: Iterable[str]) -> str:
    return first_few(list(names), _SHOWN) or "none"


def _is_within(name: str, allowed: str) -> bool:
    """Return whether every layer matched by `name` is also matched by `allowed`. Names match by suffix.

    This also holds if `name` is a pattern: `allowed` has no wildcards, so every match of the pattern shares the suffix.
    """
    return name == allowed or name.endswith(f".{allowed}")


def _more_private(one: PrivacyPolicy | None, other: PrivacyPolicy | None) -> PrivacyPolicy | None:
    if one is None or other is None:
        return other if one is None else one
    return PrivacyPolicy(
        epsilon=min(one.epsilon, other.epsilon),
        delta=_least(one.delta, other.delta),
        rounds=max((rounds for rounds in (one.rounds, other.rounds) if rounds is not None), default=None),
        clip=min(one.clip, other.clip),
        metrics=min(one.metrics, other.metrics, key=("withheld", "noised", "rounded", "exact").index),
        num_examples="exact" if one.num_examples == other.num_examples == "exact" else "rounded",
        shared_noise=one.shared_noise and other.shared_noise,
        require_consistency_round=one.require_consistency_round or other.require_consistency_round,
    )


def _in_both(one: Names | None, other: Names | None) -> Names | None:
    if one is None or other is None:
        return other if one is None else one
    return tuple(sorted(set(one) & set(other)))


def _layers_in_both(one: Names | None, other: Names | None) -> Names | None:
    if one is None or other is None:
        return other if one is None else one
    narrower = {a for a in one for b in other if _is_within(a, b)} | {b for b in other for a in one if _is_within(b, a)}
    return tuple(sorted(narrower))


def _if_both(one: bool | None, other: bool | None) -> bool | None:
    """Combine two optional permissions with AND. An unset value defers to the other."""
    return other if one is None else one and other is not False


def _least[Number: (int, float)](one: Number | None, other: Number | None) -> Number | None:
    return min((limit for limit in (one, other) if limit is not None), default=None)
