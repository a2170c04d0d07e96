"""Reader for JSON files: JSON Lines, concatenated objects, a list of objects, and other common table layouts."""

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, TextIO

from raflora.common.text.text_files import open_text
from raflora.worker.readers.layouts import layout_of
from raflora.worker.readers.names import Columns
from raflora.worker.readers.rows import DataError, Line, Row

_NEXT_VALUE = re.compile(r"[^\s,\ufeff]")  # each part of a concatenated file may start with a byte-order mark
_SHOWN = 60  # characters of a value shown in a message


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build an object that keeps the values of duplicate keys, which databases write when they export a join."""
    found = dict(pairs)
    if len(found) == len(pairs):
        return found
    names = Columns().named(tuple(name for name, _ in pairs))
    return dict(zip(names, (value for _, value in pairs), strict=True))


_DECODER = json.JSONDecoder(object_pairs_hook=_object)


def json_rows(path: Path, columns: Columns) -> Iterator[Row]:
    """Yield the rows of a JSON file. Raises DataError, or the errors of raflora.common.text.text_files."""
    folder = path.parent
    with open_text(path) as file:
        for where, record in _candidate_records(path, file, columns):
            if not isinstance(record, dict):
                found = json.dumps(record, ensure_ascii=False)
                raise DataError(f"{where}: an object with columns as keys is expected, found {found:.{_SHOWN}}")
            yield Row(where, folder, columns.record(record))


def json_lines(path: Path, columns: Columns) -> Iterator[Line]:
    """Yield the keys and then the values of each record. A record may be a bare value. Raises like `json_rows`."""
    with open_text(path) as file:
        records = list(_candidate_records(path, file, Columns()))
        match records:
            case [(where, dict(only))] if len(only) == 1 and isinstance(listed := next(iter(only.values())), list):
                records = [(where, one if isinstance(one, dict) else dict.fromkeys(only, one)) for one in listed]
            case [(_, dict())]:
                file.seek(0)
                records = list(_candidate_records(path, file, columns))
    names = dict.fromkeys(name for _, record in records if isinstance(record, dict) for name in record)
    yield Line(str(path), list(names))
    for where, record in records:
        cells = [record.get(name) for name in names] if isinstance(record, dict) else record
        yield Line(where, cells if isinstance(cells, list) else [cells])


def _candidate_records(path: Path, file: TextIO, columns: Columns) -> Iterable[tuple[str, object]]:
    """Return the location and the value of each candidate record."""
    first = next(filter(str.strip, file), "").strip()
    is_single_line = next(filter(str.strip, file), None) is None
    file.seek(0)
    # The first line of a multi-line object opens the object without closing it.
    if not is_single_line and not first.startswith("[") and not (first.startswith("{") and not first.endswith("}")):
        return _in_lines(path, file)
    found = list(_in_text(path, file.read()))
    if len(found) != 1:
        return found
    (_, value) = found[0]
    records = _records_in(path, value, columns) if isinstance(value, dict) else value
    if not isinstance(records, list):
        return found
    return ((f"{path}, record {number}", record) for number, record in enumerate(records, start=1))


def _in_lines(path: Path, file: TextIO) -> Iterator[tuple[str, object]]:
    before = f"{path}, line "
    for number, line in enumerate(file, start=1):
        if line.strip():
            try:
                found = _DECODER.decode(line)
            except ValueError, RecursionError:
                yield from _in_text(path, line.rstrip(), number)
            else:
                yield f"{before}{number}", found


def _in_text(path: Path, text: str, line: int = 1) -> Iterator[tuple[str, object]]:
    """Yield consecutive JSON values, with or without commas between them. `text` starts at line `line` of the file."""
    first = line
    end = 0
    while (begin := _NEXT_VALUE.search(text, end)) is not None:
        line += text.count("\n", end, begin.start())
        try:
            value, after = _DECODER.raw_decode(text, begin.start())
        except (ValueError, RecursionError) as error:
            at = first + error.lineno - 1 if isinstance(error, json.JSONDecodeError) else line
            raise DataError(f"{path}, line {at}: {_no_json(text, error)}") from None
        yield f"{path}, line {line}", value
        line += text.count("\n", begin.start(), after)
        end = after


def _no_json(text: str, error: ValueError | RecursionError) -> str:
    if not isinstance(error, json.JSONDecodeError):
        return f"not JSON: {error}"
    found = text[error.pos :].partition("\n")[0][:_SHOWN]
    return f"not JSON: {error.msg}, found {found!r}" if found else f"not JSON: {error.msg}, but the line ends"


def _records_in(path: Path, value: dict[str, Any], columns: Columns) -> dict[str, Any] | list[Any]:
    """Return the records of a file that holds a single object, or the object itself if it is the only record.

    Published datasets nest their records under a key, or store them by column as pandas' to_json does.
    """
    inside = list(value.values())
    if columns.among(value) or layout_of(tuple(value)).is_pair:
        return _by_columns(value, inside) or value
    if not columns.asked or not value or _is_conversation(value):
        return value
    match value:
        case {"columns": list(names), "data": [[*_], *_] as rows}:  # to_json's orient="split"
            return [dict(zip(names, cells, strict=False)) for cells in rows]
    if all(isinstance(each, dict) and columns.among(each) for each in inside):
        return inside
    record_keys = [
        name for name, each in value.items() if isinstance(each, list) and each and isinstance(each[0], dict)
    ]
    if len(record_keys) > 1:
        raise DataError(
            f"{path}: there are records under {' and under '.join(map(repr, record_keys))}; write the ones you want to "
            "a separate file, as a list"
        )
    if not record_keys and all(isinstance(each, dict | list) for each in inside):
        raise DataError(
            f"{path}: found one object with {', '.join(value)}; expected a list of records or one record per line, "
            "each an object with columns as keys"
        )
    return value[record_keys[0]] if record_keys else value


def _is_conversation(value: dict[str, Any]) -> bool:
    """Return whether the list in the object holds the turns of one record, and not records."""
    match value.get(layout_of(tuple(value)).messages):
        case [{"role": _} | {"from": _}, *_]:
            return True
    return False


def _by_columns(value: dict[str, Any], inside: Sequence[Any]) -> list[Any]:
    """Return the records of a column-oriented table, or an empty list if `value` is not such a table."""
    first = inside[0]
    if all(isinstance(each, dict) and each.keys() == first.keys() for each in inside):
        return [{name: cells[key] for name, cells in value.items()} for key in first]
    is_table = len(inside) > 1 and all(isinstance(each, list) and len(each) == len(first) for each in inside)
    if is_table and not any(isinstance(cell, dict) for each in inside for cell in each[:1]):
        return [dict(zip(value, cells, strict=True)) for cells in zip(*inside, strict=True)]
    return []
