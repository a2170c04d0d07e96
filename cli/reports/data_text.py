"""The words and tables of the data report, shared by the terminal, the dashboard and the join preview.

All functions are pure. Names are passed on unescaped; each output escapes them in its own way.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from raflora.cli.reports.metrics_text import TextTable
from raflora.common.reports.counts import CountsStatus, explain_status
from raflora.common.reports.data_summary import WITHHELD, DataSummary
from raflora.v1 import federation_pb2
from raflora.v1 import status_pb2 as pb

MAX_COLUMNS = 12  # sites side by side; the total and the findings cover all
MAX_ROWS = 200  # classes
_HIDDEN = "withheld"

type Summary = DataSummary | federation_pb2.DataSummary


@dataclass(frozen=True)
class DataText:
    """Everything that is shown of a data report."""

    findings: tuple[str, ...]
    tables: tuple[TextTable, ...]
    notes: tuple[str, ...]  # on what is missing from the tables


def data_text_of(report: pb.DataReport, *, max_columns: int = MAX_COLUMNS) -> DataText:
    """Format the report. Classes and lengths are shown for the first `max_columns` sites that report them."""
    rows = [
        (_name(site), f"{site.num_examples:,}", f"{site.num_test_examples:,}", *_quality(site.summary))
        for site in report.sites
    ]
    num_tested = sum(site.num_test_examples for site in report.sites if not site.evaluates_only)
    tested = f"{num_tested:,}" if len(report.sites) == report.num_sites else ""
    rows.append(("Total", f"{report.num_examples:,}", tested, *_quality(report.total)))
    tables = [TextTable("Records", ("Site", "Records", "Test records", "Truncated", "Empty", "Duplicates"), (*rows,))]
    unit = "Entities" if report.of_entities else "Records"
    names = report.classes[:MAX_ROWS]
    for title, heading, labels, field in (
        (f"{unit} by class, training", "Class", names, "class_counts"),
        (f"{unit} by class, test", "Class", names, "test_class_counts"),
        ("Records by length", "Tokens", length_names(report.length_edges), "lengths"),
    ):
        sites = [(_name(site), getattr(site.summary, field)) for site in report.sites if getattr(site.summary, field)]
        if sites or getattr(report.total, field):
            columns = [*sites[:max_columns], ("Total", getattr(report.total, field))]
            tables.append(_distribution(title, heading, labels, [column for column in columns if column[1]]))
    return DataText(tuple(report.findings), tuple(tables), tuple(_notes(report, max_columns)))


def length_names(edges: Sequence[int]) -> list[str]:
    """Name the length bins: "0-8", "9-16", ..., "over 8192"."""
    ranges = [f"{low + 1}-{high}" for low, high in zip((-1, *edges), edges, strict=False)]
    return [*ranges, f"over {edges[-1]}"] if edges else []


def count_and_share(count: int, total: int) -> str:
    """Format a count with its share of the total: "12 (4 %)"."""
    if count <= 0 or total <= 0:
        return _HIDDEN if count < 0 else f"{count:,}"
    share = 100 * count / total
    return f"{count:,} ({share:.{0 if 10 <= share <= 99 or count == total else 1}f} %)"


def _name(site: pb.SiteData) -> str:
    return f"{site.client_id} (evaluator)" if site.evaluates_only else site.client_id


def _quality(summary: Summary) -> tuple[str, ...]:
    if not summary.num_records:
        return ("-", "-", "-")
    counts = (summary.num_truncated, summary.num_empty, summary.num_duplicates)
    truncated, empty, duplicates = (count_and_share(count, summary.num_records) for count in counts)
    return (truncated, empty, duplicates) if summary.lengths else ("-", "-", duplicates)


def _distribution(
    title: str, heading: str, labels: Sequence[str], columns: Sequence[tuple[str, Sequence[int]]]
) -> TextTable:
    # Beside a withheld count, the total is unknown, and a share of the rest would mislead.
    totals = [0 if WITHHELD in counts else sum(counts) for _, counts in columns]
    rows = tuple(
        (label, *(count_and_share(counts[place], total) for (_, counts), total in zip(columns, totals, strict=True)))
        for place, label in enumerate(labels)
        if heading == "Class" or any(counts[place] for _, counts in columns)
    )
    return TextTable(title, (heading, *(name for name, _ in columns)), rows)


def _notes(report: pb.DataReport, max_columns: int) -> Iterator[str]:
    for site in report.sites:
        if site.summary.status != CountsStatus.SENT:
            what = "class counts" if site.summary.num_records else "data summary"
            yield f"{site.client_id}: {what}: {explain_status(site.summary.status)}"
    if any(site.summary.status != CountsStatus.SENT for site in report.sites):
        yield "Totals and shares cover only the counts that were reported."
    if report.num_sites > max_columns or len(report.classes) > MAX_ROWS:
        yield (
            f"The distributions show at most {max_columns} of {report.num_sites} sites and {MAX_ROWS} classes; "
            "`raflora data --format json` has more."
        )
