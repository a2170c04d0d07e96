"""The texts in a record's cells, however deeply nested, and the record with other texts in their places.

A cell that spells out JSON is read as JSON, and is written back in its own style. All of it is pure.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from itertools import product
from typing import Any

from raflora.worker.data.columns.contents import is_media
from raflora.worker.readers.decoding import decoded

type Place = tuple[str | int, ...]  # a column, and then keys and indices
KEY = "<key>"  # ends the place of a text that is itself a key

_SYMBOL = re.compile(r"[A-Za-z_]+")
_NO_WORD = re.compile(r"\W+")
_SYMBOL_KEYS = frozenset({"role", "from", "type"})
_CALL_KEYS = frozenset({"function", "arguments", "args", "parameters", "input_schema", "tool_call_id"})
_IMAGE_KEYS = frozenset({"image", "images", "image_url", "path"})
_DATA_KEY = re.compile(r"[ @]|[0-9]{4}|^[A-Z][a-z]+$")  # a key that may be a value, as in {"Ada Lee": "555-0142"}
_STYLES = list(product((None, 2, 4, 1, "\t"), (None, (",", ":"), (",", ": ")), (False, True)))
_SMALLEST_NUMBER = 100  # a smaller one identifies nobody


@dataclass(frozen=True, slots=True)
class Text:
    """A string of a record, or the digits of a whole number."""

    place: Place
    value: str

    @property
    def name(self) -> str:
        """The column and the keys, as settings write a nested key."""
        return ".".join(part for part in self.place if isinstance(part, str))

    @property
    def key(self) -> str:
        """The innermost column or key."""
        return next(part for part in reversed(self.place) if isinstance(part, str))


def texts_in(cells: Mapping[str, Any]) -> list[Text]:
    """Return the texts in order, without those that give a conversation its structure, such as roles."""
    found = []

    def note(place: Place, value: str) -> str:
        found.append(Text(place, value))
        return value

    for column, cell in cells.items():
        _visited(cell, (column,), note)
    return found


def with_texts(cells: Mapping[str, Any], texts: Iterable[str]) -> dict[str, Any]:
    """Return the cells with a new value for each of `texts_in`."""
    values = iter(texts)
    return {column: _visited(cell, (column,), lambda _, __: next(values)) for column, cell in cells.items()}


def _visited(cell: Any, place: Place, change: Callable[[Place, str], str]) -> Any:
    if isinstance(cell, str):
        if _is_image(cell, place):
            return cell
        if (inner := decoded(cell)) is cell or not _is_complete(inner, cell):
            return change(place, cell)
        changed = _visited(inner, place, change)
        return cell if changed == inner else _written_like(cell, inner, changed)
    if isinstance(cell, Mapping):
        return {
            _visited_key(key, place, change): (
                value if _is_structure(key, cell, place) else _visited(value, (*place, str(key)), change)
            )
            for key, value in cell.items()
        }
    if isinstance(cell, list | tuple):
        return [_visited(value, (*place, index), change) for index, value in enumerate(cell)]
    if (type(cell) is int or (type(cell) is float and cell.is_integer())) and cell >= _SMALLEST_NUMBER:
        digits = change(place, str(int(cell)))
        return type(cell)(digits) if digits.isdecimal() else digits
    if isinstance(cell, date | Decimal):  # of Parquet; the written file has them as texts
        return cell if (written := change(place, str(cell))) == str(cell) else written
    return cell


def _is_complete(inner: Any, cell: str) -> bool:
    """Return whether all of a cell is visited in its parsed form. A repeated key, a comment and a set are not."""
    try:
        json.loads(cell, object_pairs_hook=_check_keys)
    except KeyError:
        return False
    except ValueError:  # a Python literal
        with suppress(TypeError):
            json.dumps(inner)
            return _NO_WORD.sub("", repr(inner)) == _NO_WORD.sub("", cell)
        return False
    return True


def _check_keys(pairs: list[tuple[str, Any]]) -> None:
    if len(dict(pairs)) < len(pairs):
        raise KeyError


def _is_image(cell: str, place: Place) -> bool:
    return cell.startswith("data:image/") or (not _IMAGE_KEYS.isdisjoint(place[-2:]) and is_media(cell))


def _visited_key(key: Any, place: Place, change: Callable[[Place, str], str]) -> Any:
    if isinstance(key, int):
        return _visited(key, (*place, KEY), change)
    return change((*place, KEY), key) if isinstance(key, str) and _DATA_KEY.search(key) else key


def _is_structure(key: Any, parent: Mapping[Any, Any], place: Place) -> bool:
    """Return whether a value is a role, or the name or the ID of a tool call."""
    if key in _SYMBOL_KEYS:
        is_turn = key != "from" or "value" in parent
        return is_turn and isinstance(parent[key], str) and _SYMBOL.fullmatch(parent[key]) is not None
    if key in ("name", "id") and " " not in str(parent[key]):
        is_call = place[-1] == "function" or not _CALL_KEYS.isdisjoint(parent)
        return is_call or parent.get("role") in ("tool", "function") or parent.get("type") == "tool_use"
    return key in ("tool_call_id", "tool_use_id") or (key == "required" and "properties" in parent)


def _written_like(cell: str, before: Any, after: Any) -> str:
    """Write `after` as the cell writes `before`, or else as ordinary JSON."""
    written = cell.strip()
    for indent, separators, is_ascii in _STYLES:
        style: dict[str, Any] = {"indent": indent, "separators": separators, "ensure_ascii": is_ascii, "default": str}
        if json.dumps(before, skipkeys=True, **style) == written:
            return cell.replace(written, json.dumps(after, **style))
    return repr(after) if repr(before) == written else json.dumps(after, ensure_ascii=False, default=str, skipkeys=True)
