"""The table of a site's models with which a worker ends in a terminal. Pure."""

from collections.abc import Sequence

from raflora.worker.agent.personalization.gain import TITLES, Gain, score_text, score_title, table_lines
from raflora.worker.agent.personalization.selection import Adapter as Kept


def result_table(gain: Gain) -> list[str]:
    """Return the models' scores and what the site's model keeps, as far as they were measured."""
    if gain.models or not gain.num_records:
        return table_lines(gain)
    scores = {Kept.ALONE: gain.alone, Kept.TOGETHER: gain.together, Kept.HOME: gain.home}
    rows = [
        (TITLES[model], score_text(gain.metric, score), "<- your model" * (model == gain.kept))
        for model, score in scores.items()
    ]
    return [*aligned([("Model", score_title(gain.metric) or "score", ""), *rows]), *table_lines(gain)]


def aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    """Lay out a plain table, with the first column on the left and the others on the right."""
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    return ["  ".join([title.ljust(first), *map(str.rjust, cells, widths)]).rstrip() for title, *cells in rows]
