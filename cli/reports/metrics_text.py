"""The words and tables of a metrics report, shared by the terminal, the dashboard and the model card.

All functions are pure. Class names are passed on unescaped; each output escapes them in its own way.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from raflora.cli.support.formatting import counted, plain
from raflora.common.reports.report import beats_baseline, class_coverage, deciding_metric
from raflora.common.text.formatting import some_and_count
from raflora.v1 import status_pb2 as pb

NOT_MEASURED = "not measured"
NO_ENTITY = "(no entity)"
MAX_MATRIX_CLASSES = 20  # with more, only the most frequent errors are listed
_MAX_ERRORS = 20
_MAX_SPELLED_OUT = 2  # classes that the summary describes in a sentence
_OVERALL = {
    "balanced_accuracy": "Balanced accuracy",
    "macro_f1": "Macro-F1",
    "f1": "F1",
    "recall": "Sensitivity",
    "precision": "Precision",
    "auroc": "AUROC",
    "pr_auc": "PR-AUC",
    "accuracy": "Accuracy",
    "calibration_error": "Calibration error",
}
_BY_CLASS = {
    "sensitivity": "Sensitivity",
    "specificity": "Specificity",
    "precision": "Precision",
    "auroc": "AUROC",
    "pr_auc": "PR-AUC",
}
_AS_DECIMALS = frozenset({"auroc", "pr_auc", "calibration_error"})
GLOSSARY = (
    "Sensitivity is the share of a class's cases that the model finds, specificity the share of all other cases that "
    "it rules out, and precision the share of its predictions of a class that are right. Balanced accuracy is the mean "
    "sensitivity. Brackets hold 95 % intervals."
)

type Points = tuple[tuple[float, float], ...]


@dataclass(frozen=True)
class TextTable:
    """A table of formatted cells. The first column names the row."""

    title: str
    columns: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]


@dataclass(frozen=True)
class Chart:
    """Curves in the unit square."""

    title: str
    x_name: str
    y_name: str
    lines: tuple[tuple[str, str, Points], ...]  # class name, formatted area, corners
    chance: Points  # the baseline's curve; empty if it differs between the classes


@dataclass(frozen=True)
class MetricsText:
    """Everything that is shown of one report. Without counts, there are only the title and the notes."""

    title: str
    notes: tuple[str, ...]  # on the sites that are missing from the figures
    summary: tuple[str, ...] = ()
    overall: TextTable | None = None
    classes: TextTable | None = None
    confusion: TextTable | None = None
    is_matrix: bool = True  # whether `confusion` is the matrix instead of a list of errors
    charts: tuple[Chart, ...] = ()
    glossary: str = ""


def text_of(report: pb.MetricsReport, *, max_classes: int, max_matrix: int = MAX_MATRIX_CLASSES) -> MetricsText:
    """Format a report. Of more than `max_classes` classes, those with the lowest sensitivity are listed."""
    whose = "the evaluators' data" if report.central else "the sites' test data"
    title = f"Results of round {report.round} on {whose}"
    notes = [f"{o.names}: {o.reason}" for o in report.omissions]
    if not report.classes:
        return MetricsText(
            title, ("No per-class results: no site sent class counts. A single score can hide a weak class.", *notes)
        )
    if report.of_entities and not _has_label_sets(report):
        notes.append("Specificity, AUROC, PR-AUC and the calibration error count words; the rest counts entities.")
    if report.is_reduced:
        notes.append(
            "Figures and intervals are approximate. Sites leave out the test records of classes below their "
            "policy.min_class_records, so the model can look better than it is. With policy.min_cell_size they round "
            "error counts up, so it can look worse. For exact figures, sites can set both to 1."
        )
    if coverage := _coverage(report):
        notes.append(f"The averages and the comparison with the baseline are {coverage}; the model may miss the rest.")
    is_matrix = len(report.classes) <= max_matrix
    return MetricsText(
        title=title,
        notes=tuple(notes),
        summary=tuple(_summary(report)),
        overall=_overall(report),
        classes=_classes(report, max_classes),
        confusion=_matrix(report) if is_matrix else _errors(report),
        is_matrix=is_matrix,
        charts=_charts(report),
        glossary=GLOSSARY,
    )


def baseline_verdict(report: pb.MetricsReport) -> str:
    """Return a warning if the model cannot be told from the baseline, or else an empty string."""
    name = deciding_metric(of_entities=report.of_entities)
    if name not in report.metrics or beats_baseline(report.metrics[name].low, report.baseline.get(name, 0.0)):
        return ""
    return (
        f"This model is no better than the baseline. {_heading(report, name)}: {_estimate(report.metrics, name)} "
        f"against {_number(name, report.baseline.get(name, 0.0))}."
    )


def _has_label_sets(report: pb.MetricsReport) -> bool:
    return "micro_f1" in report.metrics


def _coverage(report: pb.MetricsReport) -> str:
    return class_coverage([one.support for one in report.classes], is_reduced=report.is_reduced)


def _heading(report: pb.MetricsReport, name: str) -> str:
    coverage = _coverage(report) if name in ("balanced_accuracy", "macro_f1") else ""
    return f"{'Micro-' * (name == 'f1' and _has_label_sets(report))}{_OVERALL[name]} {coverage}".rstrip()


def _number(name: str, value: float) -> str:
    return f"{value:.3f}" if name in _AS_DECIMALS else f"{_percent(value)} %"


def _percent(share: float) -> str:
    """Format a proportion without rounding it to 0 or 100."""
    return f"{min(99.9, max(0.1, 100 * share)) if 1e-9 < share < 1 - 1e-9 else 100 * share:.1f}"


def _estimate(metrics: Mapping[str, pb.Estimate], name: str) -> str:
    if name not in metrics:
        return NOT_MEASURED
    found = metrics[name]
    if not found.HasField("low"):
        return _number(name, found.value)
    low, high = (f"{bound:.2f}" if name in _AS_DECIMALS else _percent(bound) for bound in (found.low, found.high))
    return f"{_number(name, found.value)} ({low}-{high})"


def _weakest_first(report: pb.MetricsReport) -> list[pb.ClassMetrics]:
    measured = [one for one in report.classes if "sensitivity" in one.metrics]
    return sorted(measured, key=lambda one: (one.metrics["sensitivity"].value, -one.support))


def _summary(report: pb.MetricsReport) -> Iterator[str]:
    unit = "true labels" if _has_label_sets(report) else "entities" if report.of_entities else "test records"
    sites = f" from {report.reporting_sites} of {report.sites} sites" if report.sites else ""
    yield f"Measured on {report.num_examples:,} {unit}{sites}."
    if absent := [one.name for one in report.classes if not one.support]:
        yield f"Not measured, because no test example was reported: {some_and_count(absent, 5)}."
    is_binary = report.HasField("positive_class")
    chosen = [report.classes[report.positive_class]] if is_binary else _weakest_first(report)[:_MAX_SPELLED_OUT]
    for one in (one for one in chosen if "sensitivity" in one.metrics):
        found = round(one.metrics["sensitivity"].value * one.support)
        right = f"{found:,} of its {one.predicted:,} predictions of it are right"
        yield (
            f'{"Rarer" if is_binary else "Weakest" if one is chosen[0] else "Next weakest"} class, "{one.name}": the '
            f"model finds {found:,} of {one.support:,} cases, {_estimate(one.metrics, 'sensitivity')}; "
            f"{right if one.predicted else 'it never predicts this class'}."
        )


def _overall(report: pb.MetricsReport) -> TextTable:
    inapplicable = {"balanced_accuracy", "accuracy"} if report.of_entities else {"f1", "recall", "precision"}
    inapplicable |= {"calibration_error"} if _has_label_sets(report) else set()
    positive = f' of "{report.classes[report.positive_class].name}"' if report.HasField("positive_class") else ""
    rows = tuple(
        (
            _heading(report, name) + (positive or ", macro" if name in ("auroc", "pr_auc") else ""),
            _estimate(report.metrics, name),
            _number(name, report.baseline[name]) if name in report.baseline else "-",
        )
        for name in _OVERALL
        if name not in inapplicable
    )
    nothing = "no label" if _has_label_sets(report) else "no entity"
    answer = nothing if report.of_entities else f'"{report.classes[report.majority_class].name}"'
    model = "Model (approximate interval)" if report.is_reduced else "Model (95 % interval)"
    return TextTable("Overall", ("Metric", model, f"Baseline: always {answer}"), rows)


def _classes(report: pb.MetricsReport, most: int) -> TextTable:
    shown: Sequence[pb.ClassMetrics] = report.classes
    unit = "Label" if _has_label_sets(report) else "Type" if report.of_entities else "Class"
    title = "By entity type" if unit == "Type" else f"By {unit.lower()}"
    if len(shown) > most:
        shown = _weakest_first(report)[:most]
        title += f": the {len(shown)} of {len(report.classes)} with the lowest sensitivity"
    rows = tuple((one.name, f"{one.support:,}", *(_estimate(one.metrics, name) for name in _BY_CLASS)) for one in shown)
    return TextTable(title, (unit, "Support", *_BY_CLASS.values()), rows)


def _names(report: pb.MetricsReport) -> list[str]:
    nothing = "(no label)" if _has_label_sets(report) else NO_ENTITY
    return [one.name for one in report.classes] + [nothing] * report.of_entities


def _matrix(report: pb.MetricsReport) -> TextTable:
    names = _names(report)
    cells = {(cell.actual, cell.predicted): f"{cell.count:,}" for cell in report.confusion}
    cells[len(report.classes), len(report.classes)] = "-"
    rows = tuple((name, *(cells.get((row, at), "0") for at in range(len(names)))) for row, name in enumerate(names))
    return TextTable("Confusion matrix (rows: true class, columns: predicted class)", ("", *names), rows)


def _errors(report: pb.MetricsReport) -> TextTable:
    names = dict(enumerate(_names(report)))
    errors = sorted((cell for cell in report.confusion if cell.actual != cell.predicted), key=lambda cell: -cell.count)
    rows = tuple((names.get(c.actual, "?"), names.get(c.predicted, "?"), f"{c.count:,}") for c in errors[:_MAX_ERRORS])
    return TextTable("Confusion matrix: the most frequent errors", ("True class", "Predicted", "Count"), rows)


def _charts(report: pb.MetricsReport) -> tuple[Chart, ...]:
    drawn = [one for one in report.classes if one.roc and one.pr]
    if not drawn:
        return ()
    num_ranked = sum("auroc" in one.metrics for one in report.classes)
    is_binary = report.HasField("positive_class")
    which = f" of the {len(drawn)} weakest classes" if num_ranked > len(drawn) and not is_binary else ""
    roc = tuple(
        (one.name, f"AUROC {one.metrics['auroc'].value:.3f}", tuple((round(p.x, 4), round(p.y, 4)) for p in one.roc))
        for one in drawn
    )
    pr = tuple((one.name, f"PR-AUC {one.metrics['pr_auc'].value:.3f}", tuple(_steps(one.pr))) for one in drawn)
    level = report.baseline.get("pr_auc") if is_binary else None
    flat: Points = () if level is None else ((0.0, level), (1.0, level))
    return (
        Chart(f"ROC curve{which}", "1 - specificity", "Sensitivity", roc, ((0.0, 0.0), (1.0, 1.0))),
        Chart(f"Precision-recall curve{which}", "Sensitivity", "Precision", pr, flat),
    )


def _steps(points: Sequence[pb.CurvePoint]) -> Iterator[tuple[float, float]]:
    before = 0.0
    for point in points:
        x = round(point.x, 4)
        y = round(point.y, 4)
        yield from ((before, y), (x, y))
        before = x


def gains_words(gains: pb.GainsSummary, silent: int) -> tuple[str, str]:
    """Return the mean gain, and the words that follow it. `silent` is the number of sites that report none."""
    unclear = gains.sites - gains.better - gains.worse
    parts = [
        f"{gains.better} of {counted(gains.sites, 'site')} better",
        *([f"{gains.worse} worse"] if gains.worse else []),
        *([f"{unclear} inconclusive"] if unclear else []),
        *([f"{silent} more did not report"] if silent else []),
    ]
    return f"{100 * gains.mean:+.1f} points", f"{mean_scope(gains)}; {', '.join(parts)}"


def mean_scope(gains: pb.GainsSummary) -> str:
    """Return the words that follow "points", such as " of accuracy at 2 sites"."""
    where = f" at {counted(gains.mean_sites, 'site')}" if 0 < gains.mean_sites < gains.sites else ""
    how = f" with personalization, {100 * gains.global_mean:+.1f} without" if gains.personalized_sites else ""
    return f" of {plain(gains.metric_name)}{where}{how}" if gains.metric_name else ""
