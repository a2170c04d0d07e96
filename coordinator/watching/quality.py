"""The answer to "How good is it?": one figure, its baselines and what speaks against it. The rest is apart. Pure."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from raflora.common.lora.head_statistics import MIN_CLASS_RECORDS
from raflora.common.reports.answer_scores import CHRF, EXACT_MATCH, FIELD_F1, ROUGE_L, STOPPED, VALID_JSON
from raflora.common.reports.knowledge import Knowledge
from raflora.common.reports.preprocessing import parts_in_words
from raflora.common.reports.report import Estimate
from raflora.common.telemetry.metric_names import BASELINES, LOSS, SCORES, WHOLE_ANSWERS
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.state import Client, State
from raflora.coordinator.federation.transitions.audits import is_scorer
from raflora.coordinator.watching.answer import Answer, capitalized
from raflora.coordinator.watching.main_score import (
    MIN_TEST_RECORDS,
    PERCENTAGES,
    MainScore,
    answer_scores,
    exact_site_scores,
    score_in,
    scoring_of,
    site_scores,
)
from raflora.coordinator.watching.participation_words import named_sites

_TITLES = {
    LOSS: "test loss",
    WHOLE_ANSWERS: "answers identical to the reference",
    "wer": "word error rate",
    "mae": "mean absolute error",
    "rmse": "RMSE",
    "r2": "R²",
    "f1": "F1",
    "macro_f1": "macro-F1",
    ROUGE_L: "word overlap (ROUGE-L)",
    CHRF: "chrF",
    "auroc": "AUROC",
    "pr_auc": "PR-AUC",
}
_OF_ANSWERS = {
    EXACT_MATCH: "{} of the answers are wholly right",
    FIELD_F1: "Partial credit for the fields of the answers: {} out of 1",
    ROUGE_L: "Word overlap of the answers with the references: {} out of 1",
    CHRF: "The answers match the references with a chrF of {} out of 100",
    VALID_JSON: "{} of the answers are valid JSON",
    STOPPED: "{} of the answers end within their length limit",
}
_MEANINGS = {
    LOSS: "The loss says how unexpected the right answers are to the model.",
    "win_rate": "The win rate is the share of test records with a lower loss than under the base model.",
    "balanced_accuracy": "This is the share of right answers, with every class counting equally.",
    "macro_f1": "Missed and wrongly given labels both lower it, and every label counts equally.",
    "rmse": "This is the typical error of a prediction.",
}
_METHODS = {
    EXACT_MATCH: "A wholly right answer matches a reference in every word, number, symbol and field.",
    FIELD_F1: "Partial credit is F1 over the JSON fields.",
    ROUGE_L: "Word overlap is ROUGE-L.",
    CHRF: "chrF is the overlap of character sequences, as a mean over the answers.",
    STOPPED: "An answer that does not end scores 0.",
}
_REFERENCES = {EXACT_MATCH: "short", FIELD_F1: "JSON", VALID_JSON: "JSON", ROUGE_L: "long"}
_FEWER_RECORDS = "Answers are scored on fewer records than the other figures, because each site takes a sample."
_TOO_FEW_ANSWERS = "The score of the generated answers is therefore only among the further figures (`--more`)."
_CONSTANT_ANSWER = "always giving the same answer"
_AS_WRITTEN = "in the records' own wording. It can know far fewer in others, which a site tests with `data.questions`."


def shown_score(state: State, evaluated: MainScore) -> MainScore:
    """Return the headline's score: that of the generated answers if it has enough records, or else the evaluation's."""
    return next((score for score in answer_scores(state)[:1] if not score.has_too_few), evaluated)


def trivial_answers(state: State) -> MainScore | None:
    """Return the score of the generated answers if it does not beat its baseline, on however few records."""
    for score in answer_scores(state)[:1]:
        if score.reaches_chance(Estimate(score.estimate.value) if score.has_too_few else score.estimate):
            return None if score.has_too_few and score.is_noised else score
    return None


def quality_of(state: State, evaluated: MainScore, *, has_head: bool) -> Answer:
    """Describe the adapter whose evaluation gave this score."""
    score = shown_score(state, evaluated)
    others = (each for each in _all_scores(state, evaluated) if each != score or score.has_too_few)
    more = (*(_in_full(state, each) for each in others), *_methods(state, evaluated))
    if score.has_too_few:
        advice = f"A score needs at least {MIN_TEST_RECORDS}. Sites add test records with `data.test`."
        final = _TOO_FEW_ANSWERS if answer_scores(state) else " ".join(_without_answer_scores(state))
        reasons = tuple(filter(None, (_source(state, score), advice, final)))
        return Answer("Too few test records for a score", reasons, more=more)
    sites = site_scores(state, score)
    headline = _headline(score)
    doubts = [*_doubts(score), *_worst_site(state, score, sites), *_caveats(state, score), *_prompt_parts(state)]
    if score.chance is not None and _has_baseline_in_headline(score):
        headline += f", not clearly better than {_CONSTANT_ANSWER} ({_figure(score, score.chance)})"
    elif score.is_generated and score.initial:
        before = "initial adapter" if state.known_rules.is_warm else "base model"
        headline += f" ({before}: {_figure(score, score.initial.value)})"
    details = _starting_points(score), f"{_source(state, score)} {_interval(score)}", " ".join(doubts)
    more = (*more, *_explanations(state, score, has_head=has_head))
    is_settled = state.has_finished or not score.is_gain_uncertain
    is_poor = score.round > 0 and ((score.has_not_improved and is_settled) or score.reaches_chance(score.estimate))
    is_poor = is_poor or bool(_at_chance([*sites, *exact_site_scores(state)]) or trivial_answers(state))
    return Answer(headline, tuple(filter(None, details)), needs_attention=is_poor, more=more)


def title_of(score: MainScore) -> str:
    """Name a score's metric."""
    if score.is_generated and score.rules.metric == EXACT_MATCH:
        return "wholly right answers"
    return _TITLES.get(score.rules.metric) or score.rules.metric.replace("_", " ")


def chance_title_of(score: MainScore) -> str:
    """Name a score's trivial baseline."""
    return _CONSTANT_ANSWER if _has_constant_baseline(score) else "chance"


def plain_findings(state: State, score: MainScore) -> list[str]:
    """Return what a reader must know beside the headline's figures, without repeating them."""
    if score.has_too_few:
        return []
    direction = "" if score.rules.is_larger_better else "Lower is better."
    sites = _sites_at_chance(state, score, site_scores(state, score))
    findings = (_success(score), *_doubts(score), *sites, *_caveats(state, score), *_prompt_parts(state))
    sentences = (_MEANINGS.get(score.rules.metric), direction, *findings)
    return [each for each in sentences if each and "`" not in each]


def counted_round(state: State) -> RoundRecord | None:
    """Return the result's round if its facts or questions were counted, or else, until the end, the latest such one."""
    records = (state.record_of(state.result_round), *(() if state.has_finished else reversed(state.kept_history)))
    return next((each for each in records if each and each.number and knowledge_in_words(each, "the")), None)


def knowledge_in(state: State) -> Knowledge:
    """Return the counts of `counted_round`."""
    return record.knowledge if (record := counted_round(state)) else Knowledge()


def lacks_facts(state: State) -> bool:
    """Return whether the adapter of `counted_round` knows too few facts."""
    return (record := counted_round(state)) is not None and record.lacks_facts


def knowledge_in_words(record: RoundRecord, whose: str) -> str:
    """Return a clause such as "knows 12 of the 45 facts", or "" if the round says nothing about facts or questions."""
    if count := record.num_unlearned_sites:
        return f"knows only part of the facts at {count} of {len(record.evaluations)} sites"
    return record.knowledge.in_words(whose)


def with_knowledge(quality: Answer, state: State, *, has_score: bool) -> Answer:
    """Put any counts before the score."""
    if (record := counted_round(state)) is None:
        return quality
    known = record.knowledge
    how = _AS_WRITTEN if known.num_facts and not known.num_questions else "at the sites."
    is_poor = known.is_poor or record.lacks_facts
    return replace(
        quality,
        headline=capitalized(knowledge_in_words(record, "the sites'")),
        details=(f"Asked in round {record.number}, {how}", *(f"{quality.headline}.", *quality.details) * has_score),
        needs_attention=(has_score and quality.needs_attention) or (state.has_finished and is_poor),
    )


def scoring_obstacle(state: State) -> str:
    """Return why the sites that have joined cannot score the answers, with a remedy. Empty if they can."""
    rules = state.known_rules
    sites = list(state.enrolled_to_train)
    if not (rules.scores_answers and sites) or rules.stopping.is_central:
        return ""
    scorers = [site for site in sites if is_scorer(state, site)]
    others = [site for site in sites if site not in scorers]
    num_organizations = len({site.organisation for site in scorers})
    needed = rules.min_organisations if rules.masks_updates and rules.sums_reports else 1
    if num_organizations >= max(1, needed) or not others:
        return ""
    found = f"a secure sum needs {needed} organizations, and only {num_organizations} can score them"
    return f"{found if scorers else 'no site can score them'}. {' '.join(_remedies(state, others))}"


def _explanations(state: State, score: MainScore, *, has_head: bool) -> Iterator[str]:
    """Yield what the headline's figures mean. None of it speaks against the adapter."""
    yield from filter(None, (_success(score), _MEANINGS.get(score.rules.metric)))
    if state.statistics_in(0) and has_head:
        yield "Round 0 already has a head that was computed from the sites' records."
    if score.rules.metric == EXACT_MATCH and state.best and state.best.metric == ROUGE_L:
        yield 'Word overlap chose this round. To choose by this score, set `evaluation.metric = "exact_match"`.'


def _success(score: MainScore) -> str:
    """Say that training has clearly helped, if it has. A gain that a trivial model would have too does not count."""
    if score.has_not_improved or score.is_gain_uncertain or _is_trivial(score):
        return ""
    if score.is_generated and score.chance is not None:
        return f"The model is clearly better than {_CONSTANT_ANSWER}, and better than before training."
    return "Training has improved on round 0." if score.initial else ""


def _is_trivial(score: MainScore) -> bool:
    return score.round > 0 and score.reaches_chance(score.estimate)


def _has_baseline_in_headline(score: MainScore) -> bool:
    return _has_constant_baseline(score) and _is_trivial(score)


def _doubts(score: MainScore) -> Iterator[str]:
    """Yield what round 0, the baseline and the kind of metric say against the score."""
    if score.has_not_improved:
        yield (
            "This score has not improved on round 0." if score.is_generated else "Training has not improved on round 0."
        )
        if score.is_below_initial and score.is_gain_uncertain:
            yield "The difference is within the uncertainty."
    elif score.is_gain_uncertain:
        yield "The gain over round 0 is within the uncertainty."
    if _is_trivial(score) and not _has_baseline_in_headline(score):
        yield "The model is not clearly better than chance."
    if score.rules.metric in (ROUGE_L, CHRF):
        yield "This is not the share of right answers: similar wording can hide wrong facts."


def _has_constant_baseline(score: MainScore) -> bool:
    return score.is_generated or score.rules.metric in BASELINES


def _worst_site(state: State, score: MainScore, sites: Sequence[MainScore]) -> Iterator[str]:
    if not sites or len(score.sites) < 2:
        return
    worst = sites[0]
    among = "" if len(sites) == len(score.sites) else " of those whose own score is known"
    metric = "" if worst.rules.metric == score.rules.metric else f"{title_of(worst)} "
    figure = f"{metric}{_figure(worst, worst.estimate.value)} on {worst.num_examples:,} test records"
    yield f"Worst site{among}: {named_sites(state, worst.sites)}, with {figure}."
    if tied := frozenset(
        name for each in sites[1:] if each.estimate.value == worst.estimate.value for name in each.sites
    ):
        yield f"The score is the same at {named_sites(state, tied)}."
    yield from _sites_at_chance(state, score, sites)


def _sites_at_chance(state: State, score: MainScore, sites: Sequence[MainScore]) -> Iterator[str]:
    if (trivial := _at_chance(sites)) and not score.reaches_chance(score.estimate):
        yield f"The model does not beat {chance_title_of(score)} at {named_sites(state, trivial)}."


def _at_chance(sites: Sequence[MainScore]) -> set[str]:
    """One site has too few records for its interval to decide, so its value does."""
    judged = (each for each in sites if each.round and not each.has_too_few)
    return {name for each in judged if each.reaches_chance(Estimate(each.estimate.value)) for name in each.sites}


def _all_scores(state: State, evaluated: MainScore) -> Iterator[MainScore]:
    yield from (generated := answer_scores(state))
    yield evaluated
    names = [*SCORES, "token_accuracy"] if evaluated.rules.metric == LOSS and not generated else []
    if evaluated.rules.metric != WHOLE_ANSWERS and not any(each.chance is not None for each in generated):
        # Token accuracy and ROUGE-L can be high although every answer is wrong in its one important word.
        names.append(WHOLE_ANSWERS)
    rules = (replace(evaluated.rules, metric=name) for name in names)
    yield from filter(None, (score_in(state, evaluated.round, each) for each in rules))


def _methods(state: State, evaluated: MainScore) -> Iterator[str]:
    if methods := [_METHODS[each.rules.metric] for each in answer_scores(state) if each.rules.metric in _METHODS]:
        yield " ".join(methods)
    if 0 < _num_answered(state) < evaluated.num_examples:
        yield _FEWER_RECORDS


def _num_answered(state: State) -> int:
    return max((each.num_examples for each in answer_scores(state)), default=0)


def _caveats(state: State, score: MainScore) -> Iterator[str]:
    """Yield what a score of generated answers does not show, or why the headline has none."""
    if score.is_generated:
        stopped = answer_scores(state)[-1]
        if stopped.estimate.value < 0.5:
            yield "Most answers run on past their length limit, and score 0."
        elif stopped.initial and stopped.initial.value < 0.5:
            yield "Before training, most answers ran on past their length limit, and scored 0."
        yield from _beside_word_overlap(state) if score.rules.metric in (ROUGE_L, CHRF) else ()
        if score.chance is None:
            yield "This score was stored without a baseline."
    elif trivial := trivial_answers(state):
        yield f"{_headline(trivial)}, on too few records to judge. {_chance(trivial)}"
    elif answer_scores(state):
        yield "The generated answers have no score: there are too few test records."
    else:
        yield from _without_answer_scores(state)


def _without_answer_scores(state: State) -> Iterator[str]:
    """Yield when the score of the generated answers comes, or why it does not."""
    is_pending = state.is_scoring or not state.has_finished
    scoring = scoring_of(state)
    if obstacle := scoring_obstacle(state):
        yield f"The generated answers {'will have' if is_pending else 'have'} no score: {obstacle}"
    elif scoring is not None:
        why = "there are too few test records" if scoring.sums else scoring.withheld or "no site has sent one"
        yield f"The generated answers have no score: {why}."
    elif state.known_rules.scores_answers and any(each.profile.scores_answers for each in state.clients.values()):
        yield "Generated answers are scored when training ends." if is_pending else "No generated answers were scored."


def _prompt_parts(state: State) -> Iterator[str]:
    used = [client.profile.preprocessing for client in state.clients.values() if client.profile.preprocessing]
    if words := parts_in_words({part for each in used for part in each.parts}):
        yield f"The score holds for prompts with the sites' {words}, which only a site's own export has."


def _beside_word_overlap(state: State) -> Iterator[str]:
    right = (each for each in answer_scores(state) if each.rules.metric == EXACT_MATCH)
    yield from (f"Word for word, {_headline(each)}." for each in right if each.chance is not None)
    for worst in exact_site_scores(state)[:1]:
        yield f"At {named_sites(state, worst.sites)}, whose references are not free texts, {_headline(worst)}."
    yield "Each site can check the facts in its `comparison.html`."


def _in_full(state: State, score: MainScore) -> str:
    initial = f" Round 0: {_figure(score, score.initial.value)}." if score.initial else ""
    initial += f" {_chance(score)}".rstrip()
    caveat = " (too few records to judge)" if score.has_too_few else ""
    return f"{_headline(score)}{caveat}. {_interval(score)}{initial} {_source(state, score)}"


def _headline(score: MainScore) -> str:
    figure = _figure(score, score.estimate.value)
    if score.is_generated:
        return _OF_ANSWERS[score.rules.metric].format(figure)
    return f"{capitalized(title_of(score))} {figure}"


def _interval(score: MainScore) -> str:
    if score.estimate.low is None or score.estimate.high is None:
        return "No interval, because the sites report only its mean."
    name = "Approximate 95 % interval" if score.is_approximate else "95 % interval"
    noise = " with the noise" if score.is_noised else ""
    return f"{name}{noise}: {_figure(score, score.estimate.low)} to {_figure(score, score.estimate.high)}."


def _starting_points(score: MainScore) -> str:
    figures = [] if _has_baseline_in_headline(score) else [_chance(score)]
    if score.round:
        initial = _figure(score, score.initial.value) if score.initial else "not measured"
        initial += " at the same sites" * score.is_initial_of_other_sites
        initial += " on the same test records" * score.is_initial_of_other_records
        figures.append(f"Round 0, before training: {initial}.")
    if not score.rules.is_larger_better:
        figures.append("Lower is better.")
    return " ".join(filter(None, figures))


def _chance(score: MainScore) -> str:
    return "" if score.chance is None else f"{capitalized(chance_title_of(score))}: {_figure(score, score.chance)}."


def _source(state: State, score: MainScore) -> str:
    which = ", the best trained one," if state.best and state.best.round == score.round else ""
    count = f"{score.num_examples:,} " if score.num_examples else ""
    when = f"in round {score.round}{which}" if score.round else "in round 0, before training,"
    sites = named_sites(state, score.sites)
    kind = _REFERENCES.get(score.rules.metric)
    if kind and score.is_generated and score.num_examples < (total := _num_answered(state)):
        # The sum does not show which of the sites have this kind of reference.
        return f"Measured {when} on {count}test records with a {kind} reference, out of {total:,} answered at {sites}."
    return f"Measured {when} on {count}test records at {sites}."


def _figure(score: MainScore, value: float) -> str:
    if score.rules.metric in PERCENTAGES and (0 <= value <= 1 or score.rules.metric == "wer"):
        return f"{100 * value:.{0 if score.is_generated else 1}f} %"
    if score.rules.metric == CHRF:
        return f"{100 * value:.0f}"
    if score.rules.metric in (ROUGE_L, FIELD_F1):
        return f"{value:.2f}"
    return f"{value:,.0f}" if 1e3 <= abs(value) < 1e12 else f"{value:.4g}"


def _remedies(state: State, sites: list[Client]) -> list[str]:
    """A site does not say why it offers no score, but its number of test records may show it."""
    small = {site.client_id for site in sites if 0 < site.profile.num_eval_examples < MIN_CLASS_RECORDS}
    found = []
    if small:
        remedy = "" if state.has_finished else ": restart the worker there with `--set data.test=NEW_RECORDS`"
        found.append(f"There are fewer than {MIN_CLASS_RECORDS} test records at {named_sites(state, small)}{remedy}.")
    if rest := {site.client_id for site in sites} - small:
        found.append(
            f"At {named_sites(state, rest)}, the test records are too few or have no answers, or "
            "`policy.may_send_answer_scores` is off."
        )
    if state.has_finished:  # the scoring is not repeated
        found.append("A site can score answers by itself with `raflora predict STATE_DIR NEW_RECORDS`.")
    return found
