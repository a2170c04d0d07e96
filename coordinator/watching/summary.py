"""The three answers with which the status, the dashboard and the printed record open, as a pure function of the state.

They come from the journal, so they outlast the workers and a restart. A command never holds a site's text.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from types import MappingProxyType

from raflora.common.modes import Protection
from raflora.common.recipe.chat import has_local_pass
from raflora.common.reports import leakage
from raflora.common.reports.answer_scores import EXACT_MATCH
from raflora.common.reports.clearance import CLEARED, IN_WORDS, UNTESTED, clearance_in
from raflora.common.reports.protection import unit_in_words
from raflora.common.reports.retention import GLOBAL_ADAPTER, Retention
from raflora.common.secure_aggregation.roster import MIN_ORGANISATIONS
from raflora.common.tasks import task_spec
from raflora.common.text.disclosure import ROUNDS_OF_TWO, SHARED_NOISE, warn_of_listed_words, warn_of_repeating
from raflora.common.text.durations import approximate_duration
from raflora.common.text.formatting import some_and_count
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.claims import weakest
from raflora.coordinator.federation.explain import has_paused_for_divergence
from raflora.coordinator.federation.provenance import audit_of, site_claims
from raflora.coordinator.federation.rounds import Audit
from raflora.coordinator.federation.state import Membership, Phase, State
from raflora.coordinator.manifest import Manifest, recipe_of
from raflora.coordinator.watching.answer import Answer, capitalized
from raflora.coordinator.watching.held_rank import held_rank, held_rank_sentence
from raflora.coordinator.watching.lost_sites import lost_site_advice
from raflora.coordinator.watching.main_score import MainScore, answer_scores, main_score
from raflora.coordinator.watching.participation import Pace, participation_in
from raflora.coordinator.watching.participation_words import (
    absence_headline,
    gap_sentences,
    named_sites,
    pace_sentences,
    passes_sentences,
    repeat_sentences,
    sample_sentences,
)
from raflora.coordinator.watching.private_quality import REMEDIES
from raflora.coordinator.watching.quality import (
    chance_title_of,
    knowledge_in,
    lacks_facts,
    quality_of,
    shown_score,
    trivial_answers,
    with_knowledge,
)
from raflora.coordinator.watching.verdict import Trend, Verdict, ended_too_early, stalled

_ALARMS = (leakage.Verdict.LEAKS, leakage.Verdict.REVIEW)
_AUDIT_EXPORT = "`raflora audit STATE_DIR --adapter FOLDER`"
_SEE_SITES = Answer("See which sites have joined", ("`raflora site add NAME` invites another.",), "raflora clients")
_SITE_MODELS = (
    "These scores are the global adapter's, which can be worse for a site than training alone. "
    "`raflora personalize STATE_DIR` shows a site's own model, and trains it if needed."
)

_findings_from = lru_cache(maxsize=4)(leakage.findings_from)  # a status is built often


@dataclass(frozen=True)
class Summary:
    """How good the adapter is, what protects it, and what to do now."""

    quality: Answer
    protection: Answer
    next_step: Answer
    score: MainScore | None


def summary_of(
    state: State,
    config: CoordinatorConfig,
    verdict: Verdict,
    *,
    is_insecure: bool = False,
    manifest: Manifest | None = None,
    pace: Pace | None = None,
    deadline_seconds: float = 0.0,
    preparing: Mapping[str, float] = MappingProxyType({}),
) -> Summary:
    """Summarize a federation in any phase.

    `is_insecure`: the coordinator warns about its connections. `deadline_seconds` are left of the open round.
    `preparing` has the seconds since each site that has not joined yet began to.
    """
    score = main_score(state, config.model.task) if state.rules else None
    number = score.round if score else state.adapter_round
    tests = _leakage_tests(state, number)
    protection = _protection(state, config, tests, number)
    if is_insecure:
        details = ("The connections to the coordinator are insecure.", *protection.details)
        protection = replace(protection, details=details, needs_attention=True)
    has_head = task_spec(config.model.task).has_head
    quality = quality_of(state, score, has_head=has_head) if score else _without_score(verdict)
    quality = with_knowledge(quality, state, has_score=score is not None)
    quality = replace(quality, more=(*quality.more, *_gain_sentences(state)))
    quality = _with_retention(quality, state.result_retention)
    waiting = lost_site_advice(state, deadline_seconds)
    next_step = _after_alarm(tests) or waiting or _before_end(state, score, verdict)
    next_step = next_step or _at_end(state, config, score, verdict)
    next_step = _with_preparing(next_step, preparing)
    shown = score and shown_score(state, score)
    if manifest is not None and state.rules is not None:
        quality = _with_participation(quality, state, manifest, shown)
    if state.rules is not None and (held := held_rank(state)):
        quality = replace(quality, details=(*quality.details, held_rank_sentence(state, held)))
    if manifest is not None and pace is not None and not state.is_paused and waiting is None:
        sentences = pace_sentences(pace, participation_in(state, manifest, state.adapter_round))
        next_step = replace(next_step, details=(*next_step.details, *sentences, *repeat_sentences(state)))
    return Summary(quality=quality, protection=protection, next_step=next_step, score=shown)


def result_warning(state: State, task: str) -> str:
    """Return what the sites are told if `_at_end` advises against the adapter, or ""."""
    if state.has_finished and (known := knowledge_in(state)).lacks_facts:
        return f"over all sites, it knows only {known.num_known:,} of {known.num_facts:,} facts"
    if state.has_finished and lacks_facts(state):
        return "it knows only part of some sites' facts"
    answers = trivial_answers(state)
    score = main_score(state, task) if answers else None
    if answers is None or score is None or not score.round or score.has_too_few:
        return ""
    if state.known_rules.is_warm and score.has_not_improved and not score.is_below_initial:  # it is as good as it was
        return ""
    return f"over all sites, its answers are not clearly better than {chance_title_of(answers)}"


def _with_retention(quality: Answer, retention: Retention | None) -> Answer:
    if retention is None:
        return quality
    sentences = retention.sentences(GLOBAL_ADAPTER)
    if not retention.has_clear_loss:
        return replace(quality, more=(*quality.more, *sentences))
    return replace(quality, details=(*quality.details, " ".join(sentences)), needs_attention=True)


def _gain_sentences(state: State) -> Iterator[str]:
    """Say where joining has paid off, if any site has reported that."""
    sites: dict[str, set[str]] = {}
    for name, gain in state.reported_gains.items():
        outcome = ("better" if gain.difference > 0 else "worse") if gain.is_clear else "too close to tell"
        adapter = "personalized" if gain.is_personalized else "global"
        sites.setdefault(f"{outcome} with the {adapter} adapter", set()).add(name)
    if parts := [f"{words} at {named_sites(state, frozenset(sites[words]))}" for words in sorted(sites)]:
        silent = any(client.gain is None for client in state.clients.values() if client.rounds_contributed)
        others = " No other site has reported a comparison." if silent else ""
        paid_off = sum(gain.is_clear and gain.difference > 0 for gain in state.reported_gains.values())
        yield f"By the score, joining clearly paid off at {paid_off} of {len(state.reported_gains)} reporting sites."
        yield f"Compared with local-only training when each site last finished: {'; '.join(parts)}.{others}"
    by_loss = {
        name: each.has_lower_loss for name, each in state.reported_gains.items() if each.has_lower_loss is not None
    }
    if by_loss:
        without = frozenset(name for name, is_lower in by_loss.items() if not is_lower)
        rest = f" The loss is higher or too close to tell at {named_sites(state, without)}." if without else ""
        count = len(by_loss) - len(without)
        yield f"By the test loss, joining clearly paid off at {count} of {len(by_loss)} reporting sites.{rest}"
        yield "A personalized adapter has had one more pass than the local-only one."


def _with_participation(quality: Answer, state: State, manifest: Manifest, score: MainScore | None) -> Answer:
    """Put the missing sites before the score, and count beside it what was missed, cut short or sampled."""
    number = score.round if score and score.round else state.adapter_round
    sites = participation_in(state, manifest, number)
    scored = score.sites if score and not score.rules.is_central else frozenset()
    absence = absence_headline(state, sites, number, scored)
    is_lacking = bool(absence) or any(2 * each.partial_updates > each.updates for each in sites)
    gaps = (
        *gap_sentences(state, sites, number),
        *sample_sentences(state, state.record_of(score.round) if score else None),
    )
    passes = tuple(passes_sentences(state, sites, number))
    if not is_lacking:
        return replace(quality, details=(*quality.details, *gaps), more=(*quality.more, *passes))
    headline = f"{absence} {quality.headline}".lstrip()
    return replace(quality, headline=headline, details=(*gaps, *passes, *quality.details), needs_attention=True)


def _without_score(verdict: Verdict) -> Answer:
    if not verdict.never_evaluated:
        return Answer("Not evaluated yet")
    details = ("Nothing shows that the adapter works.", f"{capitalized(verdict.next_step)}.")
    return Answer("Never evaluated", details, needs_attention=True)


def _leakage_tests(state: State, number: int) -> dict[Audit, leakage.Verdict]:
    """Return the test of this round's adapter, and the latest one of the global adapter or a round behind it."""
    kept = state.lineage_of(state.adapter_round) if state.audits else frozenset()
    latest = max((audit.round for audit in state.audits if audit.tested and audit.round in kept), default=number)
    audits = filter(None, (audit_of(state, each) for each in (number, latest)))
    return {audit: found.verdict for audit in audits if (found := _findings_from(audit.values))}


def _protection(state: State, config: CoordinatorConfig, tests: dict[Audit, leakage.Verdict], number: int) -> Answer:
    aggregation = config.aggregation
    budget = _budget(state, config)
    if aggregation.protection.is_masked:
        headline = f"Secure aggregation, {budget.headline}"
        seen = (
            f"If it follows the protocol, the coordinator sees updates only as sums over "
            f"{aggregation.min_organisations} or more organizations."
        )
        if not aggregation.secure_reports:
            seen += " It sees each site's metrics."
    else:
        headline = f"No secure aggregation, {budget.headline}"
        seen = (
            "The coordinator sees each site's updates and statistics. Without noise, they can reveal training records."
        )
    details = [seen, *budget.details, *_leakage_sentences(state, config, tests, number)]
    if state.rules and state.rules.has_data_bases and state.statistics_in(0):
        details.append("The basis sketches showed the coordinator most words of up to 256 records per site.")
    if state.rules and state.rules.is_warm:
        details.append("None of this covers the training data of the warm start.")
    if held := _num_withdrawn_in_adapter(state):
        details.append(f"The latest adapter holds data of {held} of the withdrawn sites.")
    words = Counter(clearance_in(state.clients[name].clearances, state.result_round) for name in state.adapter_claims)
    details += [
        f"{words[word]} of {words.total()} sites report that round {state.result_round} {text}."
        for word, text in IN_WORDS.items()
        if words[word]
    ]
    has_alarm = any(verdict in _ALARMS for verdict in tests.values()) or bool(words.keys() - {CLEARED, UNTESTED})
    return Answer(headline, tuple(details), needs_attention=budget.needs_attention or has_alarm or held > 0)


def _num_withdrawn_in_adapter(state: State) -> int:
    withdrawn = (name for name, client in state.clients.items() if client.membership is Membership.WITHDRAWN)
    return sum(name in state.adapter_claims for name in withdrawn)


def _budget(state: State, config: CoordinatorConfig) -> Answer:
    """Describe the weakest privacy budget. The headline is a clause."""
    is_private = config.aggregation.protection is Protection.PRIVATE
    if is_private and not state.enrolled_to_train and not state.adapter_claims:
        return Answer(f"epsilon {config.aggregation.epsilon:g} proposed", ("Each site sets its budget when it joins.",))
    sites = site_claims(state)
    claims = [claim for claim in sites if claim]
    claim = claims[0] if claims else None
    for other in claims:
        claim = weakest(claim, other)
    task = config.model.task
    repeating = warn_of_repeating(task, num_sites=len(sites), num_budgets=len(claims))
    words = warn_of_listed_words(
        task, is_masked=config.aggregation.protection.is_masked, num_sites=len(sites), num_budgets=len(claims)
    )
    organizations = {each.organisation for each in state.enrolled_to_train}
    is_pair = 1 < len(organizations) < MIN_ORGANISATIONS and not config.aggregation.protection.is_masked
    warnings = tuple(filter(None, (words, repeating, ROUNDS_OF_TWO * is_pair)))
    if claim is None:
        return Answer("no differential privacy", warnings, needs_attention=is_private)
    unit = unit_in_words(claim.unit, claim.group_by)
    budget = f"epsilon {claim.epsilon:g} {unit if claim.unit else f'({unit})'}"
    details = [
        f"Epsilon and delta ({claim.delta:.2g}) are the weakest that sites claim. The coordinator cannot verify them.",
        "Differential privacy adds noise; a smaller epsilon protects more.",
    ]
    if claim.unit == "record":
        details.append("A person with several records has less protection.")
    if not is_private:
        details.append("A site with a budget may still choose to send metrics without noise.")
    if claim.shares_noise:
        details.append(f"With shared noise, it holds only if {SHARED_NOISE}.")
    if was_exceeded := _discarded_rounds_exceed(state, claim.epsilon):
        details.append("The coordinator also received discarded rounds that this budget does not cover.")
    if len(claims) == len(sites):
        return Answer(budget, tuple(details), needs_attention=was_exceeded)
    details += "No budget covers the data of the other sites.", *warnings
    return Answer(f"{budget} at only {len(claims)} of {len(sites)} sites", tuple(details), needs_attention=is_private)


def _discarded_rounds_exceed(state: State, epsilon: float) -> bool:
    discarded = (record for record in state.history if record.is_discarded)
    claims = (record.claims.get(each.client_id) for record in discarded for each in record.contributions)
    return any(claim is None or claim.epsilon > epsilon for claim in claims)


def _leakage_sentences(
    state: State, config: CoordinatorConfig, tests: dict[Audit, leakage.Verdict], number: int
) -> Iterator[str]:
    for audit, verdict in tests.items():
        sites = state.claims_in(audit.round).keys()
        num_tested = len(sites & set(audit.tested))
        yield f"Leakage test of round {audit.round} at {num_tested} of {len(sites)} sites: {verdict}."
    if tests and all(audit.round != number for audit in tests):
        yield f"Round {number} has not been tested."
        yield f"Each site can test an export of it with {_AUDIT_EXPORT}."
    if leakage.Verdict.PASSED in tests.values():
        yield "A pass is evidence, not proof."
    if state.is_audit_pending:
        yield "A leakage test of the last round is pending. `raflora audit --all-sites` shows its progress."
    elif not tests and task_spec(config.model.task).writes_text:  # only a site's own test asks for its identifiers
        yield f"Leakage test: each site's worker shows its own result at the end, as does {_AUDIT_EXPORT}."
        return
    elif not tests:
        protection = config.aggregation.protection
        is_joint = protection is Protection.PLAIN or (
            protection is Protection.SECURE and config.aggregation.secure_reports
        )
        if (claims := site_claims(state)) and all(claims):  # a site with a budget refuses the request
            is_joint = False
        alone = "Each site can run `raflora audit` on its state folder"
        how = "`raflora audit --all-sites` requests it" if is_joint else alone
        yield f"Leakage test: no result. {how}."
    if not tests and state.has_finished and number != state.adapter_round:
        yield f"That tests round {state.adapter_round}; for an export of round {number}, sites run {_AUDIT_EXPORT}."


def _after_alarm(tests: dict[Audit, leakage.Verdict]) -> Answer | None:
    if not any(verdict in _ALARMS for verdict in tests.values()):
        return None
    return Answer("Review the leakage test before sharing the adapter", (), "raflora audit --all-sites", True)


def _with_preparing(next_step: Answer, preparing: Mapping[str, float]) -> Answer:
    if not preparing:
        return next_step
    sites = some_and_count([f"{name} (for {approximate_duration(seconds)})" for name, seconds in preparing.items()])
    if next_step != _SEE_SITES:
        return replace(next_step, details=(*next_step.details, f"Still preparing to join: {sites}."))
    why = "Before it joins, a site downloads the model, prepares its records, confirms and measures its device."
    return Answer("Wait while sites prepare", (f"Preparing: {sites}.", why), "raflora status --watch")


def _before_end(state: State, score: MainScore | None, verdict: Verdict) -> Answer | None:
    if state.is_scoring:
        return Answer("Wait while the sites score the answers", (), "raflora status --watch")
    if state.has_finished:
        return None
    if state.is_stopped and state.open is not None:
        details = ("Keep the coordinator and the workers running. `raflora resume` takes the stop back.",)
        return Answer(f"Wait for the end of round {state.last_round}, the last one", details, "raflora status --watch")
    observed = f"{capitalized(verdict.sentence)}."
    if state.is_paused and has_paused_for_divergence(state):
        return Answer("Lower the learning rate", (observed, "Then run `raflora resume`."), verdict.command, True)
    if state.is_paused:
        return Answer("Resume once the reason for the pause is resolved", (), "raflora resume", True)
    if state.phase in (Phase.WAITING_FOR_SPEC, Phase.WAITING_FOR_CLIENTS):
        return _SEE_SITES
    if verdict.trend in (Trend.UNSTABLE, Trend.OVERFITTING) and verdict.command:
        headline = "Lower the learning rate" if verdict.trend is Trend.UNSTABLE else "Stop training"
        return Answer(headline, (observed,), verdict.command, True)
    kept = ("Round 0 is kept in case no later round is better.",) if score and score.has_not_improved else ()
    if lost := {name for name, client in state.clients.items() if client.membership is Membership.LOST}:
        details = ("Training goes on without a lost site until it returns.",)
        return Answer(f"Restart the worker of {named_sites(state, lost)}", details, "raflora clients", True)
    return Answer("Let it train", kept, "raflora status --watch")


def _at_end(state: State, config: CoordinatorConfig, score: MainScore | None, verdict: Verdict) -> Answer:
    is_private = config.aggregation.protection is Protection.PRIVATE
    if _num_withdrawn_in_adapter(state):
        if is_private:
            reason = ("The adapter holds its data, and a spent budget allows no retraining.",)
            return Answer("Ask the withdrawn site before sharing the adapter", reason, "raflora clients", True)
        options = ("Skip this if the site agrees that its data stays in the adapter.",)
        return Answer("Retrain without the withdrawn site", options, "raflora site remove NAME --retrain", True)
    remedies = (f"In a new federation, {REMEDIES}.",) if is_private else ()
    export = "raflora export --best FOLDER" if state.best else "raflora export FOLDER"
    rounds = _exported_rounds(state)
    if unlearned := _by_facts(state, verdict, export, has_score=score is not None and not score.has_too_few):
        return unlearned
    if score is None or not score.round or score.has_too_few:
        return Answer("Export the adapter and test it", ("`raflora predict` scores labeled records.", *rounds), export)
    # Any other round 0 is the base model, perhaps with a random head.
    is_initial_trained = state.known_rules.is_warm or (task_spec(config.model.task).has_head and state.statistics_in(0))
    if score.has_not_improved and is_initial_trained and score.initial and not score.reaches_chance(score.initial):
        if not score.is_below_initial:
            return Answer("Export the adapter", ("It scores the same as round 0.", *rounds), export)
        return Answer("Export round 0 instead", remedies, "raflora export --initial FOLDER", True)
    if score.has_not_improved or score.reaches_chance(score.estimate):
        if is_private:
            advice = (
                "Shared noise also helps. Using the same records again adds to the epsilon that they have spent.",
            )
            return Answer("Start again with more data", advice, "raflora docs differential-privacy", True)
        return Answer("Check the sites' data", ("If they are sound, try another learning rate.",), "raflora data", True)
    answer = _after_improvement(state, score, verdict, export)
    if has_local_pass(config.model.task, recipe_of(config)) and not trivial_answers(state):
        return replace(answer, details=(*answer.details, _SITE_MODELS))
    return answer


def _by_facts(state: State, verdict: Verdict, export: str, *, has_score: bool) -> Answer | None:
    """Advise on an adapter that has not learned enough, whatever its score."""
    if stalled(state):
        remedy = "Each site's `missed-facts.txt` lists the records. Make them agree, or name what each applies to."
        details = (f"{capitalized(verdict.sentence)}.", remedy, *_exported_rounds(state))
        return Answer("Look for contradicting answers", details, export, True)
    if (lacks_facts(state) or not has_score) and ended_too_early(state):
        return _train_longer(verdict, export)
    if not (knowledge_in(state).is_poor or lacks_facts(state)):
        return None
    advice = "Each site's `missed-facts.txt` lists them. A fact that is trained in more wordings is found in more."
    return Answer("Read the wrong answers before using the adapter", (advice, *_exported_rounds(state)), export, True)


def _after_improvement(state: State, score: MainScore, verdict: Verdict, export: str) -> Answer:
    """Advise on an adapter that its evaluation favors. Its generated answers may still be useless."""
    rounds = _exported_rounds(state)
    may_improve = verdict.trend is Trend.IMPROVING and not any(site_claims(state))  # a privacy budget is spent by now
    if trivial_answers(state):
        how = f"`{verdict.command}`" if verdict.command else verdict.next_step
        longer = (f"If the data is sound, train for longer: {how}.",) * may_improve
        checks = ("Each site can read the answers in its `comparison.html`. Do the questions lack needed facts?",)
        return Answer("Do not use this adapter yet", (*checks, *longer), "raflora data", True)
    if ended_too_early(state) and not state.is_stopped:
        return _train_longer(verdict, export)
    is_all_right = any(each.rules.metric == EXACT_MATCH and each.estimate.value >= 1 for each in answer_scores(state))
    if may_improve and not is_all_right and verdict.command and not state.is_stopped:
        details = (
            "The score was still improving. The sites must start their workers again.",
            f"Or keep it: `{export}`.",
        )
        return Answer("Train for more rounds", details, verdict.command)
    if may_improve and not is_all_right:
        rounds += (f"The score was still improving. You can {verdict.next_step}, and start the workers again.",)
    if shown_score(state, score).has_not_improved:
        return Answer("Read its answers before using the adapter", rounds, export, True)
    return Answer("Export the adapter", rounds, export)


def _train_longer(verdict: Verdict, export: str) -> Answer:
    details = (
        f"{capitalized(verdict.sentence)}. The model may give wrong facts with confidence, so read its answers.",
        "More passes also teach it more of the records' names and numbers. The sites must start their workers again.",
        f"Or keep it: `{export}`.",
    )
    if not verdict.command:
        return Answer("Train for more passes", (f"{capitalized(verdict.next_step)}.", *details), export, True)
    return Answer("Train for more passes", details, verdict.command, True)


def _exported_rounds(state: State) -> tuple[str, ...]:
    if state.result_round == state.adapter_round:
        return ()
    return (
        f"This is round {state.result_round}. With `--round 0` instead, you get the last round, {state.adapter_round}.",
    )
