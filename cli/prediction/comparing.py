"""The output of `raflora predict --compare`: a file, and both models' answers side by side in the terminal."""

import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.table import Table
from rich.text import Text

from raflora.cli.prediction.writing import PAGE_SUFFIX, column_names, writer_to
from raflora.cli.support.formatting import plain, plain_lines
from raflora.cli.support.output import open_table, print_screen
from raflora.common.system.durable import write_durably
from raflora.worker.prediction.compared import TITLES, ComparedRecord, summary_of
from raflora.worker.prediction.comparison_page import comparison_page
from raflora.worker.readers.rows import Row

if TYPE_CHECKING:
    from raflora.worker.prediction.records import Survey

Results = Sequence[tuple[Row, ComparedRecord | None]]  # None for a skipped record
_MAX_PRINTED = 10
_FIELDS = {"prediction": "text", "loss": "loss", "rouge_l": "rouge_l", "prediction_truncated": "is_cut"}  # by column
_COLUMNS = [f"{model}{column}" for column in _FIELDS for model in ("base_", "")]


def report_comparison(results: Results, survey: Survey, out: Path | None, *, is_json: bool) -> None:
    """Write the results to `out`, if it is given, and print them with their summary."""
    records = [record for _, record in results if record is not None]
    summary = summary_of(records)
    notes = [f"Empty records that were skipped: {survey.num_skipped}."] if survey.num_skipped else []
    if out is not None and out.suffix.lower() == PAGE_SUFFIX:
        write_durably(out, comparison_page(records, notes))
    elif out is not None:
        with writer_to(out, column_names(survey.columns, _COLUMNS)) as write:
            for number, (row, record) in enumerate(results, start=1):
                write([number, *map(row.values.get, survey.columns), *_cells(record)])
    if is_json:
        answers = [record and asdict(record) for _, record in results]
        report = {"out": out and str(out), **asdict(survey), "comparison": asdict(summary), "answers": answers}
        print(json.dumps(report, indent=2))
        return
    print_screen(_side_by_side(records[:_MAX_PRINTED]))
    if len(records) > _MAX_PRINTED:
        notes.append(f"These are the first {_MAX_PRINTED} of {len(records)} prompts; --out writes the others too.")
    written = [f"Wrote {plain(str(out))}."] if out else []
    print("\n".join(["", *notes, *summary.sentences, *written]))


def _cells(record: ComparedRecord | None) -> Sequence[Any]:
    if record is None:
        return [None] * len(_COLUMNS)
    return [getattr(answer, name) for name in _FIELDS.values() for answer in (record.base, record.adapter)]


def _side_by_side(records: Sequence[ComparedRecord]) -> Table:
    has_references = any(record.reference is not None for record in records)
    table = open_table(below=1)
    table.expand = True
    for title in ("Prompt", *TITLES, *["Reference"] * has_references):
        table.add_column(title, ratio=1, overflow="fold")
    for record in records:
        cells = [Text(plain_lines(record.prompt))]
        for answer in (record.base, record.adapter):
            cells.append(Text.assemble(plain_lines(answer.text), (answer.caption and f"\n{answer.caption}", "dim")))
        if has_references:
            cells.append(Text(plain_lines(record.reference or "")))
        table.add_row(*cells)
    return table
