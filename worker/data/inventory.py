"""A folder as the site understands it: each group of files with its role, its layout and its number of records."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

from raflora.worker.data.progress import with_progress
from raflora.worker.data.source import Source
from raflora.worker.readers.documents import is_document
from raflora.worker.readers.folders import first_names
from raflora.worker.readers.layouts import layout_of
from raflora.worker.readers.rows import DataError, Row

_TRAINING = "training"
_TEST = "test"
_HELD_OUT = "held out"
_MAX_GROUPS = 30


def inventory_lines(train: Source, test: Source | None, asked: frozenset[str]) -> list[str]:
    """Describe a folder or a pattern of tables or documents. Raises DataError if its files cannot be listed."""
    if (listing := train.listing) is None:
        return []
    roles = dict.fromkeys(train.files, _TRAINING)
    for role, files in ((_TEST, test.files if test else ()), (_HELD_OUT, listing.held_out)):
        roles |= {file: role for file in files if file not in roles}
    groups = defaultdict[tuple[str, str], Counter[Path]](Counter)
    problems = []
    for file, role in roles.items():
        try:
            for group in with_progress(_groups_in(train, file, role, asked), "listing"):
                groups[group][file] += 1
        except DataError as error:
            problems.append(str(error))
    lines = [
        f"{role}: {counts.total():,} record(s) of {layout} in {len(counts):,} file(s): "
        + first_names(list(counts), listing.root)
        for (role, layout), counts in groups.items()
    ]
    lines[_MAX_GROUPS:] = [f"and {len(lines) - _MAX_GROUPS:,} more groups"] if lines[_MAX_GROUPS:] else []
    if test is None and listing.held_out:
        lines.append("the test split is drawn from the training records; to test on held-out files, set data.test")
    notes = listing.notes_except(roles)
    return [*lines, *(f"! {note}" for note in (*notes, *problems[:_MAX_GROUPS]))]


def _groups_in(train: Source, file: Path, role: str, asked: frozenset[str]) -> Iterator[tuple[str, str]]:
    """Yield the role and the layout of each record in a file."""
    column = train.split_column() if role == _TRAINING else None
    layout = ""
    for row in train.part_rows(file, asked):
        layout = layout or _layout_in(row, train)
        yield _HELD_OUT if column and not column.keeps(row) else role, layout


def _layout_in(row: Row, source: Source) -> str:
    if is_document(row):
        return "documents"
    layout = layout_of(tuple(row.values))
    kind = "conversations" if layout.messages else "prompts and responses"
    return f"{kind if layout.is_known and source.reads_texts else 'a table'} ({', '.join(row.values):.100})"
