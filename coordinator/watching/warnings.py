"""Warnings for the operator, derived from the state by pure functions that neither log nor decide anything.

A warning gets its advice where it arises, in its sentence or beside it. No code reads its wording.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import zip_longest

from raflora.common.modes import Protection
from raflora.common.reports.data_summary import WITHHELD
from raflora.common.reports.report import beats_baseline, class_coverage, deciding_metric, wilson
from raflora.common.text.formatting import first_few
from raflora.coordinator.adjustments import STEP_SETTINGS
from raflora.coordinator.aggregation.clipping import Clipped, describe_change, describe_ranks
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.report import RankPartition, RoundReport
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.explain import has_paused_for_divergence
from raflora.coordinator.federation.ranks import shared_rank
from raflora.coordinator.federation.requests import ChangeTraining
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.rules import RankPolicy
from raflora.coordinator.federation.scores import reason_not_counted, rules_in_force
from raflora.coordinator.federation.state import Client, Phase, State
from raflora.coordinator.federation.step import Transition
from raflora.coordinator.global_adapter.merging import report_from_json, train_loss_of
from raflora.coordinator.manifest import recipe_of
from raflora.coordinator.watching.participation_words import round_warnings
from raflora.coordinator.watching.private_quality import chance_shortfall

UNCOVERED_ROUNDS = 3  # rounds for which a partition must lack clients to trigger a warning
SPAN = 10  # rounds over which norms are compared; also the grace period at the start of a federation
_SHOWN = 3  # client IDs listed in a message
GROWTH = 2.0  # norm growth over SPAN rounds; healthy runs show 1.3 to 1.6, and diverging runs 3 or more
# In these methods, the clients that train a rank index determine it fully, however few they are.
_OWNERS_DECIDE = frozenset({"rb-lora", "replication"})
_WEIGHT_FLOOR = "method raflora and an aggregation.weight_floor (such as 0.3)"
_RESUME = "When the sites are available again, run `raflora resume`."
_UNTRAINED_RANKS = (
    "Bring back a site of that rank, or run `raflora evict NAME` for sites that will not return. Until then, the "
    "adapter keeps what it has learned in those ranks."
)
_HAS_DIVERGED = "the federation paused itself because training diverged: lower the learning rate with `raflora set`"
NO_BETTER = "the model is no better than the baseline"


@dataclass(frozen=True)
class HealthWarning:
    """A problem in the finished rounds that will not resolve on its own."""

    about: str  # a key that is stable across rounds, also used as the log event name
    sentence: str
    advice: str = ""  # what to do, unless the sentence says so


def warnings_of(state: State, options: MethodOptions) -> dict[str, str]:
    """Return all current warnings, the most urgent first, each with its advice or an empty string."""
    warnings = {}
    rules = state.rules
    if rules is not None and state.clients and state.phase is Phase.WAITING_FOR_CLIENTS and not state.is_paused:
        inactive = [c for c in state.clients.values() if not c.is_active and not c.profile.evaluates_only]
        if inactive and len(state.training_clients) < rules.min_clients:
            names = [c.client_id for c in inactive if not c.is_shut_out]
            back = f" ({', '.join(names[:3])} unavailable): start their workers again," if names else ":"
            too_few = (
                f"too few clients are left{back} let another one join, or restart the coordinator with a smaller "
                "rounds.min_clients"
            )
            warnings[too_few] = ""
    if state.is_paused and state.pause_reason:
        # The status line already gives the reason.
        warnings |= (
            {_HAS_DIVERGED: ""} if has_paused_for_divergence(state) else {"the federation paused itself": _RESUME}
        )
    signs = (*participation_warnings(state), *training_warnings(state.kept_history, options))
    signs += (*coverage_warnings(state), *evaluation_warnings(state))
    is_private = rules is not None and rules.protection is Protection.PRIVATE
    urgent = {sign.sentence: sign.advice for sign in signs if is_private and sign.about == NO_BETTER}
    return urgent | warnings | dict.fromkeys(_unmeasured(state), "") | {sign.sentence: sign.advice for sign in signs}


def baseline_warning(state: State, record: RoundRecord) -> str:
    """Return a warning unless the 95 % interval of the deciding metric lies above the baseline, else ""."""
    if found := chance_shortfall(record):
        return f"{NO_BETTER} in round {record.number}: {found}"
    is_central = state.known_rules.stopping.is_central
    pooled = record.pooled_of(is_central=is_central) or record.pooled_of(is_central=not is_central)
    found = _shortfall(pooled.report_json) if pooled and pooled.report_json else _accuracy_shortfall(state, record)
    return found and f"{NO_BETTER} in round {record.number}: {found}; look at the per-class results and `raflora data`"


def _unmeasured(state: State) -> Iterator[str]:
    """Yield a warning about clients that get the lowest rank level only because their memory was not measured."""
    if state.rules is None or state.rules.rank_policy is not RankPolicy.HARDWARE:
        return
    names = [
        client.client_id
        for client in state.active_clients
        if client.profile.measured is None and not client.rank_is_set and not client.profile.evaluates_only
    ]
    if names:
        yield (
            f"not measured: {first_few(names, _SHOWN)}; ranks.policy hardware assigns the smallest level until "
            "the site runs `raflora probe` and restarts its worker"
        )


def initialization_warnings(config: CoordinatorConfig, *, is_founded: bool) -> tuple[str, ...]:
    """Return a warning if an authenticated federation lets the first worker choose the base model and the layers."""
    is_open = config.adapter.spec is None and not config.model.base_model_digest
    if is_founded or not is_open or config.server.identity is None:
        return ()
    return (
        "the first worker to join decides which weights and layers all others must have: set adapter.spec or "
        "model.base_model_digest from the output of `raflora spec`",
    )


def ignored_settings(config: CoordinatorConfig) -> tuple[str, ...]:
    """Return a warning for each setting that is given but that recipe 5 does not use."""
    training = config.training
    is_other = training.core_optimizer != training.optimizer
    is_given = {
        "drift_correction": training.drift_correction,
        "core_optimizer": "core_optimizer" in training.model_fields_set and is_other,
    }
    return tuple(
        f"training.{name} has no effect in the chat recipe; delete it"
        for name in is_given
        if is_given[name] and recipe_of(config).is_chat
    )


def training_warnings(history: Sequence[RoundRecord], options: MethodOptions) -> tuple[HealthWarning, ...]:
    """Return the problems that the finished rounds, given oldest first, indicate for the coming ones."""
    if not history:
        return ()
    return (
        *_divergence(history, options),
        *_lone_owner(history, options),
        *_clipped(history),
        *_no_cores(history[-1]),
        *_coarse_sum(history),
    )


def change_warning(transition: Transition, request: ChangeTraining) -> str:
    """Return what an accepted change means for the sites with a privacy budget, or "" if it does not concern them."""
    private = sum(client.profile.privacy is not None for client in transition.state.enrolled_to_train)
    changes_steps = request.num_rounds or request.passes or request.settings.keys() & set(STEP_SETTINGS)
    if not (private and transition.events and changes_steps):
        return ""
    return (
        f"{private} of the sites divided a privacy budget among the rounds that were announced. With fewer rounds they "
        "keep their noise. With more rounds or steps they add noise or stop"
    )


def participation_warnings(state: State) -> tuple[HealthWarning, ...]:
    """Return warnings for the sites that the latest round lacks, in whole or in part."""
    return tuple(HealthWarning(about, sentence) for about, sentence in round_warnings(state))


def coverage_warnings(state: State) -> tuple[HealthWarning, ...]:
    """Return the rank partitions that are no longer trained, although some sites could train them."""
    signs = []
    for (low, high), rounds in uncovered_rounds(state.history).items():
        if rounds >= UNCOVERED_ROUNDS and (names := _missing_owners(state, high)):
            about = f"{describe_ranks(low, high)} were trained by nobody"
            owners = first_few(names, _SHOWN)
            message = f"{describe_ranks(low, high)} were not trained by any client for {rounds} rounds: {owners}"
            signs.append(HealthWarning(about, message, _UNTRAINED_RANKS))
    return tuple(signs)


def _missing_owners(state: State, rank: int) -> list[str]:
    """Return the inactive or failing clients that would train this rank. Active ones may be new or not sampled."""
    members = [client for client in state.clients.values() if not client.is_shut_out]
    if rank > shared_rank(state.known_rules, members):
        return []  # too few organizations have it for a secure sum, even if a lost site returns
    return [
        f"{client.client_id} ({f'failed: {_failure_reason(client)}' if client.is_active else client.status})"
        for client in members
        if client.rank >= rank and not client.profile.evaluates_only and state.status_of(client) != "done"
        if not client.is_active or client.last_failure
    ]


def _failure_reason(client: Client) -> str:
    return client.last_failure.partition(":")[0]


def evaluation_warnings(state: State) -> tuple[HealthWarning, ...]:
    """Return warnings if evaluations do not count for the best adapter, or show no gain over the baseline."""
    rules = state.rules
    evaluated = state.newest_evaluated if rules is not None and rules.evaluate_every else None
    if rules is None or evaluated is None:
        return ()
    sentence = baseline_warning(state, evaluated)
    quality = (HealthWarning(NO_BETTER, sentence),) if sentence else ()
    if evaluated.withheld:
        return (*quality, HealthWarning("results are withheld", f"round {evaluated.number}: {evaluated.withheld}"))
    if not (why := reason_not_counted(evaluated, rules_in_force(rules.stopping, state.best, evaluated))):
        return quality
    return (
        *quality,
        HealthWarning(
            why,
            f"{why}: round {evaluated.number} does not count for the best adapter or for evaluation.patience; "
            "set evaluation.metric or evaluation.source to match what is reported, and restart the coordinator "
            "(`raflora docs evaluation`)",
        ),
    )


def uncovered_rounds(history: Sequence[RoundRecord]) -> Mapping[tuple[int, int], int]:
    """Return the number of rounds since each of the latest round's partitions was trained, keyed by (low, high)."""
    if not history:
        return {}
    return {(p.low, p.high): _rounds_with_at_most(0, p, history) for p in _report(history[-1]).partitions}


def is_diverging(norms: Sequence[float], losses: Sequence[float]) -> bool:
    """Return whether training is diverging: the norm has exploded over the last SPAN rounds while the loss rose.

    Either symptom alone is normal in early rounds or with a difficult cohort. Both sequences have one value per round,
    oldest first.
    """
    if len(norms) < 2 * SPAN:
        return False
    earlier, later = _halves(losses)
    return norms[-1] > GROWTH * norms[-1 - SPAN] > 0.0 and later > earlier


def _halves(losses: Sequence[float]) -> tuple[float, float]:
    """Return the mean loss of the first and of the second half of the last SPAN rounds."""
    first = losses[-SPAN:][: SPAN // 2]
    second = losses[-SPAN:][SPAN // 2 :]
    return sum(first) / len(first), sum(second) / len(second)


def _divergence(history: Sequence[RoundRecord], options: MethodOptions) -> Iterator[HealthWarning]:
    # Parse only the rounds that the check needs, since the history can be long.
    seen = history[-2 * SPAN :]
    norms = [_report(record).norm for record in seen]
    losses = [train_loss_of(record) for record in seen]  # a comparison with NaN is false
    if not is_diverging(norms, losses):
        return
    first = history[-1 - SPAN]
    last = history[-1]
    earlier, later = _halves(losses)
    about = "the global adapter seems to diverge"
    floor = f", or start the next federation with {_WEIGHT_FLOOR}" if _has_unbounded_single_owner(options) else ""
    yield HealthWarning(
        about,
        f"{about}: rounds {first.number} to {last.number} took its norm from {norms[-1 - SPAN]:.3g} to "
        f"{norms[-1]:.3g}, the training loss from {earlier:.3g} to {later:.3g}; lower training.learning_rate "
        f"with `raflora set` and run `raflora rollback ROUND`{floor}",
    )


def _lone_owner(history: Sequence[RoundRecord], options: MethodOptions) -> Iterator[HealthWarning]:
    """Yield a warning if a single client trains the highest ranks and nothing bounds its influence on them."""
    if not _has_unbounded_single_owner(options) or any(
        len(record.contributions) < 2 for record in history[-UNCOVERED_ROUNDS:]
    ):
        return
    lone = [
        partition
        for partition in _report(history[-1]).partitions
        if _rounds_with_at_most(1, partition, history) >= UNCOVERED_ROUNDS > _rounds_with_at_most(0, partition, history)
    ]
    if not lone:
        return
    # A client that trains an index also trains all lower ones, so these partitions are contiguous.
    low = lone[0].low
    high = lone[-1].high
    yield HealthWarning(
        f"one client alone trains {describe_ranks(low, high)}",
        f"{describe_ranks(low, high)} had at most one client in each of the last {UNCOVERED_ROUNDS} rounds, so its "
        f"noise is not averaged out: let more clients of rank {high} take part, or start the next federation with "
        f"{_WEIGHT_FLOOR}",
    )


def _clipped(history: Sequence[RoundRecord]) -> Iterator[HealthWarning]:
    """Yield a warning for each site whose update was recently clipped, naming the latest such round."""
    newest: dict[str, tuple[int, Clipped]] = {}
    for record in history[-SPAN:]:
        newest |= {client_id: (record.number, part) for client_id, part in _report(record).clipping.worst.items()}
    for client_id, (number, part) in sorted(newest.items())[:_SHOWN]:
        about = f"an update of {client_id} was clipped"
        yield HealthWarning(
            about,
            f"{about} in round {number}: {describe_change(part.words, part.times)}; "
            "look at that site's data, optimizer and machine, or remove the site",
        )
    if len(newest) > _SHOWN:
        about = "updates of many sites were clipped"
        yield HealthWarning(about, f"{about} in the last {SPAN} rounds: {len(newest)} in all (`raflora rounds`)")


def _no_cores(record: RoundRecord) -> Iterator[HealthWarning]:
    if _report(record).lacks_cores:
        about = "the core matrices were left out"
        yield HealthWarning(
            about,
            f"{about} of round {record.number}, so only the slices learned: fewer than aggregation.min_organisations "
            "organizations trained theirs, too few for a secure sum; let more sites that train them take part",
        )


def _coarse_sum(history: Sequence[RoundRecord]) -> Iterator[HealthWarning]:
    if numbers := [record.number for record in history[-SPAN:] if _report(record).has_coarse_sum]:
        about = "a secure sum was coarsely rounded"
        yield HealthWarning(
            about,
            f"{about} in round {numbers[-1]}: the sites with most of the records dropped out, so its errors may exceed "
            "the others' changes. If the test loss has risen, run `raflora rollback ROUND`",
        )


def _has_unbounded_single_owner(options: MethodOptions) -> bool:
    if options.name not in ("raflora", "raflora-factors"):
        return options.name in _OWNERS_DECIDE
    match options.shrinkage:
        case "weight-floor":
            return options.weight_floor == 0.0
        case "effective-owners":
            return options.kappa == 0.0
        case _:
            return False


def _rounds_with_at_most(owners: int, partition: RankPartition, history: Sequence[RoundRecord]) -> int:
    """Return the number of consecutive latest rounds in which at most `owners` clients trained the partition."""
    rounds = 0
    for record in reversed(history):
        if sum(contribution.rank >= partition.high for contribution in record.contributions) > owners:
            break
        rounds += 1
    return rounds


def _report(record: RoundRecord) -> RoundReport:
    return report_from_json(record.report_json)[0]


def _accuracy_shortfall(state: State, record: RoundRecord) -> str:
    """Without class counts from an evaluation, estimate the baseline from the classes of the training records."""
    right = 0.0
    expected = list[float]()
    for client_id, _, result in record.evaluations:
        data = state.clients[client_id].profile.data if client_id in state.clients else None
        if data is None or not any(data.class_counts) or WITHHELD in data.class_counts:
            continue
        if "accuracy" in result.metrics and not result.is_copy:
            right += result.metrics["accuracy"] * result.num_examples
            scale = result.num_examples / sum(data.class_counts)
            expected = [a + n * scale for a, n in zip_longest(expected, data.class_counts, fillvalue=0)]
    if not expected:
        return ""
    accuracy = wilson(right, sum(expected))
    baseline = max(expected) / sum(expected)
    if beats_baseline(accuracy.low or 0.0, baseline):
        return ""
    return (
        f"its accuracy is {100 * accuracy.value:.1f} %, and always predicting the most frequent class gets about "
        f"{100 * baseline:.1f} %"
    )


@lru_cache(maxsize=2)
def _shortfall(report_json: str) -> str:
    report = json.loads(report_json)
    name = deciding_metric(of_entities=report["of_entities"])
    estimate = report["metrics"].get(name)
    baseline = report["baseline"].get(name)
    if estimate is None or beats_baseline(estimate["low"], baseline):
        return ""
    if report["of_entities"]:
        has_label_sets = "micro_f1" in report["metrics"]
        return "it predicts almost no label correctly" if has_label_sets else "it finds no entity"
    value, low, high, chance = (f"{100 * share:.1f}" for share in (*estimate.values(), baseline))
    coverage = class_coverage([one["support"] for one in report["classes"]], is_reduced=report["is_reduced"])
    figure = f"{value} % {coverage}".rstrip()
    interval = "approximate interval" if report["is_reduced"] else "95 % interval"
    return (
        f"its balanced accuracy is {figure} ({interval} {low} to {high}), and always predicting the most frequent "
        f"class gets {chance} %"
    )
