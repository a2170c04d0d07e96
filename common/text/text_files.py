"""Text files as people, databases and Windows save them: UTF-8 or UTF-16, with a mark or without, gzipped or not.

Nobody else opens a text that came from outside: data, settings and lists of names are read alike.
"""

import codecs
import gzip
import zlib
from io import TextIOWrapper
from pathlib import Path
from shlex import quote
from typing import Any, BinaryIO, TextIO

_PACKED = b"\x1f\x8b"  # gzip's first two bytes
# What is no text at all, by its first bytes, and what to do with it.
_NO_TEXT = {
    b"PK\x03\x04": "an Excel workbook or another zip file; save its table as CSV UTF-8, or unpack it",
    b"\xd0\xcf\x11\xe0": "an Excel workbook; save its table as CSV UTF-8",
    b"BZh9": "packed with bzip2; unpack it, or pack it with gzip",
    b"\xfd7zXZ": "packed with xz; unpack it, or pack it with gzip",
    b"\x28\xb5\x2f\xfd": "packed with zstd; unpack it, or pack it with gzip",
    b"PAR1\x15": "a parquet file; give it the ending .parquet",
    b"version https://git-lfs": "what Git LFS leaves in its place; `git lfs pull` fetches the file itself",
    b"%PDF-": "a PDF; save what it shows as text",
    b"\x89PNG": "a picture",
    b"\xff\xd8\xff": "a picture",
}
_MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",  # before UTF-16, whose mark it begins with
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_LOOKED_AT = 4096  # bytes that tell the encoding
# Of Western Windows, Excel on a Mac, DOS and sqlcmd, Russian and Chinese Windows.
_LEGACY = ("windows-1252", "macintosh", "cp850", "windows-1251", "gb18030")
_AROUND = 12  # bytes before and after one that is no UTF-8, by which a person tells the encoding
_MOST_CHARACTERS = 64 << 20  # of a file that is read whole


class NoText(ValueError):
    """What a file holds instead of text that can be read, and what to do."""


def what_begins(start: bytes) -> str:
    """What begins with these bytes and is no text, and what to do with it; empty if it may be one."""
    return next((what for first, what in _NO_TEXT.items() if start.startswith(first)), "")


def encoding_of(start: bytes) -> str:
    """By a file's first bytes: UTF-8, unless a mark or the zeros of UTF-16 say otherwise. Never an error."""
    marked = next((name for mark, name in _MARKS.items() if start.startswith(mark)), None)
    if marked:
        return marked
    # In UTF-16 a line's end is two bytes, one of them zero, and so is a quote or letter that begins the file. Other
    # zeros, and a single one, are a text's own.
    pairs = {start[at : at + 2] for at in range(0, len(start), 2)}
    big = b"\0\n" in pairs or start[:1] == b"\0"
    little = b"\n\0" in pairs or start[1:2] == b"\0"
    if big == little or start.count(0) == 1:
        return "utf-8"
    return "utf-16-be" if big else "utf-16-le"


def open_text(path: Path, newline: str | None = None) -> TextIO:
    """The file in its own encoding, unpacked.

    Raises OSError, or NoText. What reads on meets EOFError or zlib.error where a gzip file was cut off or is broken.
    """
    file, start = _open(path)
    if found := what_begins(start):
        file.close()
        raise NoText(f"not text, but {found}")
    return TextIOWrapper(file, encoding=encoding_of(start), newline=newline)


def read_text(path: Path) -> str:
    """A small file whole. Raises OSError, or NoText."""
    try:
        with open_text(path) as file:
            text = file.read(_MOST_CHARACTERS + 1)
    except UnicodeDecodeError:
        raise NoText(undecodable(path)) from None
    except (EOFError, zlib.error):
        raise NoText("a gzip file that was cut off or is broken") from None
    if len(text) > _MOST_CHARACTERS:
        raise NoText(f"longer than {_MOST_CHARACTERS:,} characters, which no file of this kind is")
    return text


def undecodable(path: Path) -> str:
    """Where a file that could not be decoded is no UTF-8, how that reads in older encodings, and what to do."""
    file, start = _open(path)
    with file:
        encoding = encoding_of(start)
        if not encoding.startswith("utf-8"):
            return f"{encoding.upper()}, but it does not keep to that, or its end is missing; save it as UTF-8"
        for number, line in enumerate(file, start=1):
            try:
                line.decode()
            except UnicodeDecodeError as error:
                return f"line {number}: not UTF-8: {_readings(line, error.start)}; {_conversion(path)}"
    return "not UTF-8, or its end is missing"


def _open(path: Path) -> tuple[BinaryIO, bytes]:
    """The file's bytes, unpacked, and the first of them once more."""
    file: Any = path.open("rb")  # whoever opens it closes it
    if file.peek(len(_PACKED)).startswith(_PACKED):
        file.close()
        file = gzip.open(path)  # noqa: SIM115
    return file, file.peek(_LOOKED_AT)[:_LOOKED_AT]


def _readings(line: bytes, place: int) -> str:
    """Nearly every byte means something in every old encoding, so nobody but a person can tell which is right."""
    before, after = line[max(0, place - _AROUND) : place].split(), line[place : place + _AROUND].split()
    word = (before[-1] if before and not line[place - 1 : place].isspace() else b"") + (after[0] if after else b"")
    return ", ".join(f"{word.decode(name, 'ignore')!r} in {name.upper()}" for name in _LEGACY)


def _conversion(path: Path) -> str:
    is_packed = path.suffix == ".gz"
    name = path.with_suffix("") if is_packed else path
    converted = quote(str(name.with_stem(f"{name.stem}-utf8")))
    command = f"iconv -f {_LEGACY[0].upper()} -t UTF-8"
    return "save it as UTF-8, or convert it from the encoding in which that reads right: " + (
        f"zcat {quote(str(path))} | {command} > {converted}"
        if is_packed
        else f"{command} {quote(str(path))} > {converted}"
    )
