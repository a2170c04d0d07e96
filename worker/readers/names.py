"""Names of columns and sheets. A column gets the spelling in the settings if both names are equal once normalized."""

import re
from collections import Counter
from collections.abc import Collection, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any
from unicodedata import category, normalize

_MOST_KEPT = 1024  # cache size, in distinct sets of column names per file
_WITH_SHEET = re.compile(r"(.+?\.xls[xm])#(.+)", re.IGNORECASE)


def normalize_name(name: str) -> str:
    """Normalize a name for comparison: ignore case and invisible characters, and collapse all whitespace."""
    if name.isascii():
        return " ".join(name.split()).lower()
    visible = "".join(char for char in normalize("NFKC", name) if category(char) != "Cf")  # such as a byte-order mark
    return " ".join(visible.split()).casefold()


def split_sheet(source: Path) -> tuple[Path, str]:
    """Split `book.xlsx#sheet` into the file and the sheet's name. Any other source is its own file, with no name."""
    found = _WITH_SHEET.fullmatch(source.name)
    return (source.with_name(found[1]), found[2]) if found else (source, "")


def numbered(column: str, number: int) -> str:
    """Return a numbered name for a duplicate column, because the plain name is ambiguous."""
    return f"{column} ({number})"


class Columns:
    """A mapping from the column names in a file to the requested names."""

    def __init__(self, asked: Collection[str] = ()) -> None:
        self.asked = frozenset(asked)
        # Defaults are normalized already, so any other spelling is the user's, and wins.
        ordered = sorted(asked, key=lambda name: (name != normalize_name(name), name))
        self._by_normalized = {normalize_name(name): name for name in ordered}
        self.named = lru_cache(_MOST_KEPT)(self._named)

    def record(self, values: dict[str, Any]) -> Mapping[str, Any]:
        """Return the record with its columns renamed."""
        names = tuple(values)
        named = self.named(names)
        return values if named == names else dict(zip(named, values.values(), strict=True))

    def among(self, names: Collection[str]) -> int:
        """Return how many of `names` are requested columns."""
        return len(self.asked.intersection(self.named(tuple(names))))

    def _named(self, names: tuple[str, ...]) -> tuple[str, ...]:
        """Return a name for every column, including unnamed ones. Duplicate names are numbered."""
        found = []
        for position, original in enumerate(names, start=1):
            matched = self._by_normalized.get(normalize_name(original), original) or f"column {position}"
            # An exact match takes precedence over similar names.
            found.append(original if matched in names else matched)
        total = Counter(found)
        seen = Counter[str]()
        for position, name in enumerate(found):
            if total[name] > 1:
                seen[name] += 1
                found[position] = numbered(name, seen[name])
        return tuple(found)
