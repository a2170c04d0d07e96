"""The table with which a worker ends in a terminal if it has no table of its own models. Pure."""

from collections.abc import Sequence

from raflora.cli.run.terminal.progress import Event
from raflora.cli.watching.evaluation_screen import value_of
from raflora.common.telemetry.metric_names import LOSS, SCORES
from raflora.worker.agent.personalization.gain import score_title
from raflora.worker.agent.personalization.result_table import aligned


def evaluations_table(evaluations: Sequence[Event]) -> list[str]:
    """Return the site's own evaluations of the global adapter, unless they have no score and no loss."""
    names = [name for name in (*SCORES, LOSS) if any(name in each for each in evaluations)]
    if not names:
        return []
    titles = ("loss" if name == LOSS else score_title(name) for name in names)
    rows = [(f"after round {each['round']}", *(value_of(each, name) for name in names)) for each in evaluations]
    return aligned([("Global adapter on your test records", *titles), *rows])
