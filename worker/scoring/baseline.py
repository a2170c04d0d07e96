"""The trivial baseline of a score: what a model gets that gives the same answer to every question."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import partial
from itertools import zip_longest
from random import Random

from raflora.common.reports.answer_scores import EXACT_MATCH, ROUGE_L
from raflora.common.telemetry.metric_names import BASELINES
from raflora.worker.scoring.answer_kinds import kind_of, normal_form
from raflora.worker.scoring.grading import Accepted, matches, score
from raflora.worker.trainer_protocol import EXACT

type Measure = Callable[[Accepted, str], float]  # an answer's score; larger is better
SEQ2SEQ_MEASURES: Mapping[str, Measure] = {EXACT_MATCH: partial(matches, EXACT), ROUGE_L: partial(score, ROUGE_L)}
_CANDIDATES = 20
_COMPARED = 200  # different references, on which each candidate is tried


def baseline_total(
    measure: Measure,
    references: Sequence[str],
    tests: Sequence[Accepted],
    answers: Sequence[str] = (),
    *,
    weights: Sequence[float] = (),
) -> float:
    """Return the summed test scores of the best constant answer to the training `references`.

    Without any, the test references stand in. If most of the model's `answers` are one text, that text is tried too, so
    that a constant model never beats its baseline. Without `weights`, each test counts once.
    """
    constants = [best_constant(measure, references or [accepted[0] for accepted in tests])]
    constants += [group[0] for group in _groups(answers)[:1] if 2 * len(group) > len(answers)]
    weighted = list(zip_longest(tests, weights))
    return max(sum((weight or 1) * measure(accepted, text) for accepted, weight in weighted) for text in constants)


def baseline_metrics(
    measures: Mapping[str, Measure], references: Sequence[str], tests: Sequence[Accepted], answers: Sequence[str]
) -> dict[str, float]:
    """Return each metric's mean baseline, under the name by which an evaluation reports it."""
    totals = {name: baseline_total(measure, references, tests, answers) for name, measure in measures.items()}
    return {BASELINES[name]: total / len(tests) for name, total in totals.items()}


def best_constant(measure: Measure, references: Sequence[str]) -> str:
    """Return the one of the most frequent references that scores best as the answer to all. "" if there are none."""
    groups = _groups(references)[:_COMPARED]

    def total(candidate: str) -> float:
        return sum(len(group) * measure((group[0],), candidate) for group in groups)

    return max((group[0] for group in groups[:_CANDIDATES]), key=total, default="")


def largest_agreement(tests: Sequence[Accepted], weights: Sequence[float] = ()) -> float:
    """Return the largest weight of tests that accept the same answer. One test changes it by at most its weight."""
    totals = defaultdict[Hashable, float](float)
    for accepted, weight in zip_longest(tests, weights):
        for form in set(map(_own_form, accepted)):
            totals[form] += weight or 1
    return max(totals.values(), default=0)


def _groups(texts: Sequence[str]) -> list[list[str]]:
    """Group the texts that are the same answer, largest first. Ties are shuffled, since a file may be sorted."""
    by_form = defaultdict[Hashable, list[str]](list)
    for text in Random(0).sample(texts, len(texts)):  # noqa: S311
        by_form[_own_form(text)].append(text)
    return sorted(by_form.values(), key=len, reverse=True)


def _own_form(text: str) -> Hashable:
    return normal_form(text, kind_of(text))
