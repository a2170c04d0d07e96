"""The lines of the joining summary, each with its full and its short form, and their layout.

A plain string is the same in both forms, so a new warning cannot be missing from the short one.
"""

import shutil
import sys
from collections.abc import Iterable, Iterator
from textwrap import fill
from typing import Self

from raflora.cli.support.formatting import plain

INDENT = 12  # the width of the headings


class Line(str):
    """A line of the full text, with control characters replaced. If `short` is empty, one screen leaves it out."""

    short: str
    reader: str

    def __new__(cls, full: str, short: str = "", *, reader: str = "") -> Self:
        """With a `reader`, the line describes an upload: `short` names it, and `reader` says who can read it."""
        line = super().__new__(cls, plain(full))
        line.short = plain(short)
        line.reader = reader
        return line


def printable(lines: Iterable[str]) -> list[str]:
    """Replace the control characters in these lines, and keep their short forms."""
    return [line if isinstance(line, Line) else plain(line) for line in lines]


def shortened(lines: Iterable[str]) -> list[str]:
    """Return the short form: one line of uploads per reader, and then the other lines."""
    uploads: dict[str, list[str]] = {}
    others = []
    for line in lines:
        if not isinstance(line, Line):
            others.append(line)
        elif line.short:
            (uploads.setdefault(line.reader, []) if line.reader else others).append(line.short)
    return [*(f"{reader}: {', '.join(dict.fromkeys(names))}" for reader, names in uploads.items()), *others]


def for_output(lines: Iterable[str]) -> list[str]:
    """Return the short form for a terminal, and the full one for a log or a program."""
    return shortened(lines) if sys.stdout.isatty() else list(lines)


def section(heading: str, lines: Iterable[str], width: int) -> Iterator[str]:
    """Lay out lines beside a heading. A long line continues with a deeper indent."""
    for place, line in enumerate(lines):
        indent = ("" if place else heading).ljust(INDENT)
        yield fill(line, max(width, 3 * INDENT), initial_indent=indent, subsequent_indent=" " * (INDENT + 2))


def print_section(heading: str, lines: Iterable[str]) -> None:
    """Print lines beside a heading. They are wrapped only on a terminal."""
    for text in section(heading, lines, shutil.get_terminal_size().columns if sys.stdout.isatty() else sys.maxsize):
        print(text)
