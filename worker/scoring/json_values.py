"""The JSON values in an answer, and their fields. Only the order of keys and the spelling of numbers are ignored."""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal
from typing import Any, NoReturn

type Field = tuple[tuple[str | int, ...], str, Any]  # the keys and indices that lead to a value, its type, itself
_START = re.compile(r'\A[\[{]|(\[\s*)?\{\s*"')
_MAX_STARTS = 100  # each attempt may read the rest of the text


def split_json(text: str) -> list[str | frozenset[Field]]:
    """Return the fields of each JSON value in a text, such as a tool call's, and the texts between them."""
    parts = list[str | frozenset[Field]]()
    decoder = json.JSONDecoder(object_pairs_hook=_object, parse_float=Decimal, parse_constant=_refuse_constant)
    end = 0
    position = 0
    for _ in range(_MAX_STARTS):
        if (start := _START.search(text, position)) is None:
            break
        position = start.start() + 1
        with suppress(ValueError, RecursionError, ArithmeticError):
            value, position = decoder.raw_decode(text, start.start())
            parts += [text[end : start.start()].strip(), frozenset(_fields_of(value, ()))]
            end = position
    return list(filter(None, [*parts, text[end:].strip()]))


def fields_in(text: str) -> frozenset[Field]:
    """Return the fields of a text that is one JSON object or list. Any other text has none."""
    match split_json(text):
        case [frozenset() as fields]:
            return fields
    return frozenset()


def filled(fields: frozenset[Field]) -> frozenset[Field]:
    """Return the fields that are neither null, nor an empty text, list or object."""
    return frozenset(field for field in fields if field[2] not in (None, ""))


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        raise ValueError("a key has two values")
    if found.keys() == {"name", "arguments", "id"}:
        del found["id"]  # a tool call's ID is random
    return found


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON, although Python reads it")


def _fields_of(value: Any, path: tuple[str | int, ...]) -> Iterator[Field]:
    if not isinstance(value, dict | list):
        yield path, "bool" if isinstance(value, bool) else "scalar", value  # in Python, True equals 1
    elif not value:
        yield path, type(value).__name__, None
    else:
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _fields_of(inner, (*path, key))
