"""The records of a site that `raflora deidentify` has written, which the worker never replaces again."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from raflora.worker.deidentification.findings import WORD, Edit, edited
from raflora.worker.deidentification.private_folder import (
    Original,
    RecordOriginals,
    private_folders_in,
    read_kept,
    read_originals,
)
from raflora.worker.deidentification.record_texts import texts_in, with_texts
from raflora.worker.deidentification.values import Value, occurrences_in, phrases_of
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.readers.seal import independence_of


@dataclass(frozen=True)
class SealedFiles:
    """The sealed files among a site's data, by their resolved paths."""

    originals: Mapping[Path, Mapping[int, RecordOriginals] | None]  # by line; None: they cannot be read
    kept: Sequence[str]  # the keys of the values that the command has kept

    def holds(self, row: Row) -> bool:
        """Return whether a record is from a sealed file."""
        return bool(self.originals) and _file_of(row.folder, row.origin) in self.originals

    def originals_of(self, row: Row) -> Sequence[Original] | None:
        """Return what was replaced in a record, or None if that is unknown."""
        return None if (entry := self._entry_of(row)) is None else entry.identifiers

    def withheld_of(self, row: Row) -> tuple[tuple[str, str], ...] | None:
        """Return a record's `Row.withheld`, or None if that is unknown."""
        if (entry := self._entry_of(row)) is None:
            return None
        invented = tuple((one.replacement, one.kind) for one in entry.identifiers)
        return invented if entry.withheld is None else entry.withheld

    def restored(self, row: Row) -> Row:
        """Return the record with its originals in place of the invented values."""
        if not (replaced := {Value(one.replacement, one.kind): one.original for one in self.originals_of(row) or ()}):
            return row
        invented = phrases_of(replaced)
        texts = []
        for text in texts_in(row.values):
            found = occurrences_in(text.value, invented)
            texts.append(edited(text.value, [Edit(start, end, _trimmed(replaced[one])) for start, end, one in found]))
        return replace(row, values=with_texts(row.values, texts))

    def _entry_of(self, row: Row) -> RecordOriginals | None:
        if (by_line := self.originals.get(_file_of(row.folder, row.origin)) if self.originals else None) is None:
            return None
        line = int(row.where.rpartition(" ")[2])
        return by_line.get(line, RecordOriginals(line, None, ()))


def sealed_among(files: Iterable[Path], *, has_budget: bool) -> SealedFiles:
    """Read the private folders. Raises DataError if a privacy budget would not cover a file."""
    originals: dict[Path, dict[int, RecordOriginals] | None] = {}
    kept: list[str] = []
    for file in files:
        if (is_independent := independence_of(file)) is None:
            continue
        if has_budget and not is_independent:
            raise DataError(
                f"{file}: `raflora deidentify` has compared different persons' records, which a privacy budget does "
                "not cover; run it again with --independent, or train on the original file"
            )
        originals[file.resolve()] = None
        for folder in private_folders_in(str(file))[:1]:
            kept += read_kept(folder)
            with suppress(DataError):
                originals[file.resolve()] = {one.line: one for one in read_originals(folder)}
    return SealedFiles(originals, kept)


def _file_of(folder: Path, origin: str) -> Path:
    return (folder.absolute() / Path(origin).name).resolve()


def _trimmed(value: str) -> str:
    """Return a value from its first word to its last, as its replacement is found."""
    words = list(WORD.finditer(value))
    return value[words[0].start() : words[-1].end()] if words else value
