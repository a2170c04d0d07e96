"""What the columns of a table are called: as the settings write their names, if a person takes them for the same."""

from collections import Counter
from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Any
from unicodedata import category, normalize

_MOST_KEPT = 1024  # ways in which the records of one file name their columns


def as_read(name: str) -> str:
    """A name as people tell names apart: without letter case and invisible signs, a line break like a blank."""
    seen = "".join(sign for sign in normalize("NFKC", name) if category(sign) != "Cf")  # a second byte-order mark
    return " ".join(seen.split()).casefold()


def numbered(column: str, number: int) -> str:
    """What a column is called whose name is there more than once: nobody knows which of them is meant."""
    return f"{column} ({number})"


class Columns:
    """Names columns, given those that are looked for."""

    def __init__(self, asked: Collection[str] = ()) -> None:
        self.asked = frozenset(asked)
        self._alike = {as_read(name): name for name in asked}
        self.named = lru_cache(_MOST_KEPT)(self._named)

    def record(self, values: dict[str, Any]) -> Mapping[str, Any]:
        """The same with its columns named."""
        names = tuple(values)
        named = self.named(names)
        return values if named == names else dict(zip(named, values.values(), strict=True))

    def among(self, names: Collection[str]) -> int:
        """How many of these are looked for."""
        return len(self.asked.intersection(self.named(tuple(names))))

    def _named(self, names: tuple[str, ...]) -> tuple[str, ...]:
        """One for each, also where there is none; one that is there more than once is numbered."""
        found = []
        for place, own in enumerate(names, start=1):
            alike = self._alike.get(as_read(own), own) or f"column {place}"
            found.append(own if alike in names else alike)  # what is written exactly so is meant, whatever resembles it
        total, seen = Counter(found), Counter[str]()
        for place, name in enumerate(found):
            if total[name] > 1:
                seen[name] += 1
                found[place] = numbered(name, seen[name])
        return tuple(found)
