"""The lines with which a worker ends in a terminal: a plain table, and what follows from it. Pure."""

from collections.abc import Sequence

from raflora.cli.run.terminal.progress import Event
from raflora.cli.watching.evaluation_screen import value_of
from raflora.common.telemetry.metric_names import LOSS, SCORES
from raflora.worker.agent.personalization.gain import TITLES, Gain, score_text, score_title, table_lines
from raflora.worker.agent.personalization.selection import Adapter as Kept


def result_table(gain: Gain | None, evaluations: Sequence[Event]) -> list[str]:
    """Return the comparison of the site's models, or else its evaluations of the global adapter, if it has either."""
    lines = table_lines(gain) if gain else []
    if gain and gain.models:
        return lines
    return [*(_comparison(gain) if gain and gain.num_records else _evaluations(evaluations)), *lines]


def _comparison(gain: Gain) -> list[str]:
    scores = {Kept.ALONE: gain.alone, Kept.TOGETHER: gain.together, Kept.HOME: gain.home}
    rows = [
        (TITLES[model], score_text(gain.metric, score), "<- your model" * (model == gain.kept))
        for model, score in scores.items()
    ]
    return _aligned([("Model", score_title(gain.metric) or "score", ""), *rows])


def _evaluations(evaluations: Sequence[Event]) -> list[str]:
    names = [name for name in (*SCORES, LOSS) if any(name in each for each in evaluations)]
    if not names:
        return []
    titles = ("loss" if name == LOSS else score_title(name) for name in names)
    rows = [(f"after round {each['round']}", *(value_of(each, name) for name in names)) for each in evaluations]
    return _aligned([("Global adapter on your test records", *titles), *rows])


def _aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    return ["  ".join([title.ljust(first), *map(str.rjust, cells, widths)]).rstrip() for title, *cells in rows]
