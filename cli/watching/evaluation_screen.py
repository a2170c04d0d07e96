"""The display of evaluation results: federated, per-rank and central metrics, and the best round.

Pure functions from status messages to rich renderables. All output fits in 80 columns.
"""

from collections.abc import Iterable, Mapping, Sequence

from rich.table import Table
from rich.text import Text

from raflora.cli.support.formatting import NOTHING, counted, decimals, percent, plain
from raflora.cli.support.output import open_table
from raflora.cli.watching.summary import score_name
from raflora.common.telemetry.metric_names import LOSS, SHARES
from raflora.v1 import status_pb2

_MOST_LEVELS = 8  # ranks shown on one line


def headline(summary: status_pb2.RoundSummary) -> tuple[str, str]:
    """Return the name and formatted value of the clients' main score, such as accuracy. The value is "-" if absent."""
    name = score_name(summary.federated_metrics) or "accuracy"
    return name, value_of(summary.federated_metrics, name)


def headline_names(summaries: Iterable[status_pb2.RoundSummary]) -> list[str]:
    """Return the distinct `headline` names of these rounds: usually one, or none if only the loss was measured."""
    found = [headline(summary) for summary in summaries]
    return list(dict.fromkeys(name for name, value in found if value != NOTHING))


def eval_loss(summary: status_pb2.RoundSummary) -> str:
    """Return the clients' formatted evaluation loss, or "-" if it was not measured."""
    return value_of(summary.federated_metrics, LOSS)


def value_of(metrics: Mapping[str, float], name: str) -> str:
    """Format a metric for display: proportions as percentages, others as decimals, and "-" if it is missing."""
    if name not in metrics:
        return NOTHING
    is_share = name in SHARES or (name in ("balanced_accuracy", "macro_f1") and 0 <= metrics[name] <= 1)
    return percent(metrics[name]) if is_share else decimals(metrics[name])


def evaluation_lines(summary: status_pb2.RoundSummary, *, is_one_model: bool = False) -> list[Text]:
    """Return the per-rank scores, unless all clients have the same model, and the central evaluators' scores."""
    lines = []
    if len(summary.rank_levels) > 1 and not is_one_model:
        name = _common_name(summary.rank_levels)
        more = ", ..." if len(summary.rank_levels) > _MOST_LEVELS else ""
        lines.append(Text.assemble((f"{name} by rank  ", "dim"), _levels(summary.rank_levels, name) + more))
    if summary.central_metrics:
        lines.append(central_line(summary))
    return lines


def central_line(summary: status_pb2.RoundSummary) -> Text:
    """Render the metrics of the central evaluators."""
    return Text.assemble(("central  ", "dim"), _format_metrics(summary.central_metrics))


def best_line(status: status_pb2.FederationStatus) -> Text:
    """Render the best round so far, its metric, and the number of evaluations without improvement."""
    best = status.best
    metric = plain(best.metric)
    value = value_of({metric: best.value}, metric)
    # The count can start before the best round, because ties in the metric go to the round with the lower loss.
    count = (
        f"{best.evaluations_since} of {best.patience}"
        if best.patience
        else counted(best.evaluations_since, "evaluation")
    )
    return Text.assemble(
        ("best  ", "dim"),
        (f"round {best.round}", "bold"),
        f", {plain(best.source)} {metric} ",
        (value, "bold green"),
        f" on {counted(best.num_examples, 'example')}" if best.num_examples else "",
        f", {count} without improvement",
    )


def evaluations_table(summaries: Iterable[status_pb2.RoundSummary]) -> Table | None:
    """Return the scores by rank and those of the evaluators, which the table of rounds lacks, or None."""
    evaluated = [summary for summary in summaries if summary.evaluations]
    has_ranks = any(len(summary.rank_levels) > 1 for summary in evaluated)
    has_evaluators = any(summary.central_metrics for summary in evaluated)
    if not (has_ranks or has_evaluators):
        return None
    name = _common_name([level for summary in evaluated for level in summary.rank_levels])
    columns = {}
    if has_ranks:
        columns[f"{name} by rank"] = [_levels(summary.rank_levels, name) for summary in evaluated]
    if has_evaluators:
        columns["central evaluators"] = [_format_metrics(summary.central_metrics) for summary in evaluated]
    table = open_table(">round", *columns)
    for summary, *cells in zip(evaluated, *columns.values(), strict=True):
        table.add_row(str(summary.round), *(cell or NOTHING for cell in cells))
    return table


def _common_name(levels: Sequence[status_pb2.RankLevelSummary]) -> str:
    """Return the metric for comparing ranks: a score such as accuracy if one was measured, otherwise the loss."""
    return score_name({name for level in levels for name in level.metrics}) or LOSS


def _levels(levels: Sequence[status_pb2.RankLevelSummary], name: str) -> str:
    shown = levels[:_MOST_LEVELS]
    return ", ".join(f"{level.lora_rank}: {value_of(level.metrics, name)}" for level in shown)


def _format_metrics(metrics: Mapping[str, float]) -> str:
    """Format the main score and the loss, or up to two other metrics if both are missing."""
    names = [name for name in (score_name(metrics), LOSS) if name in metrics] or sorted(metrics)[:2]
    return ", ".join(f"{plain(name)} {value_of(metrics, name)}" for name in names)
