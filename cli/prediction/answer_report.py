"""The scores that `raflora predict` reports for a language model's answers."""

from dataclasses import asdict, replace
from functools import partial
from typing import Any

from raflora.cli.support.formatting import counted
from raflora.common.reports.answer_scores import (
    CHRF,
    EXACT_MATCH,
    FIELD_F1,
    ROUGE_L,
    STOPPED,
    VALID_JSON,
    AnswerScore,
    scores_from,
)
from raflora.common.reports.report import Estimate, beats_baseline, wilson
from raflora.worker.prediction.tally import AnswerTally
from raflora.worker.scoring.answer_kinds import AnswerKind, kind_of
from raflora.worker.scoring.grading import matches
from raflora.worker.scoring.totals import chrf_totals, constant_total, exact_totals
from raflora.worker.trainer_protocol import LAST_NUMBER

_WHOLLY_RIGHT = "wholly_right"  # in this report, EXACT_MATCH follows `--match`
_TITLES = {
    _WHOLLY_RIGHT: "Wholly right",
    EXACT_MATCH: "Exact match ({match})",
    FIELD_F1: "Partial credit for filled fields (F1, from 0 to 1)",
    VALID_JSON: "Valid JSON",
    CHRF: "Overlap of characters (chrF)",
    ROUGE_L: "Word overlap (ROUGE-L, from 0 to 1)",
}
_NO_BETTER = "the model is not clearly better than always giving the same answer"


def answer_report(tally: AnswerTally) -> tuple[dict[str, Any], list[str], str]:
    """Return the report, its sentences, and a warning if the headline does not beat its baseline."""
    totals = exact_totals(tally.records) + chrf_totals(tally.records)
    found = (each for each in scores_from(totals) if each.metric != STOPPED)
    scores = [replace(each, metric=_WHOLLY_RIGHT) if each.metric == EXACT_MATCH else each for each in found]
    scores.insert(0 if tally.match == LAST_NUMBER else len(scores), _by_match(tally))
    headline = scores[0]
    estimates = _of_single_kinds(tally) | {each.metric: each.after for each in scores}
    report = {
        "headline": headline.metric,
        "metrics": {name: asdict(estimate) for name, estimate in estimates.items()},
        "baseline": {each.metric: each.baseline for each in scores if each.baseline is not None},
        "match": tally.match,
    }
    is_better = beats_baseline(headline.after.low or 0.0, headline.baseline or 0.0)
    sentences = [_sentence(each, tally.match) for each in scores]
    if num_earlier := sum(len(record.earlier) for record in tally.records):
        sentences.append(
            f"The scores include {counted(num_earlier, 'earlier answer')}. A conversation counts once, with the mean "
            "of its answers, and the output has only its last."
        )
    return report, sentences, "" if is_better else _NO_BETTER


def _by_match(tally: AnswerTally) -> AnswerScore:
    count = tally.num_answers
    total = constant_total(partial(matches, tally.match), (), tally.records)
    return AnswerScore(EXACT_MATCH, count, Estimate(0.0), wilson(tally.num_right, count), total / count)


def _of_single_kinds(tally: AnswerTally) -> dict[str, Estimate]:
    """Return the JSON report's scores of the short references among others, and of the longer texts."""
    short = [each for each in tally.records if kind_of(each.accepted[0]) is AnswerKind.SHORT]
    longer = [each for each in tally.records if kind_of(each.accepted[0]) not in (AnswerKind.SHORT, AnswerKind.JSON)]
    found = {}
    if 0 < len(short) < tally.num_answers:
        found["short_exact_match"] = scores_from(exact_totals(short, wanted=EXACT_MATCH))[0].after
    if longer:
        found[ROUGE_L] = scores_from(exact_totals(longer, wanted=ROUGE_L))[0].after
    return found


def _sentence(score: AnswerScore, match: str) -> str:
    is_share = score.metric not in (ROUGE_L, FIELD_F1)
    unit = " %" if is_share else ""
    figures = (each or 0.0 for each in (score.after.value, score.after.low, score.after.high, score.baseline))
    value, low, high, baseline = (f"{100 * each:.1f}" if is_share else f"{each:.3f}" for each in figures)
    constant = "" if score.baseline is None else f" Always giving the same answer: {baseline}{unit}."
    return (
        f"{_TITLES[score.metric].format(match=match)} on {counted(score.num_records, 'reference answer')}: "
        f"{value}{unit} [{low}, {high}] at 95 % confidence.{constant}"
    )
