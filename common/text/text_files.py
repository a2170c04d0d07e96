"""Reading of text files in UTF-8 or UTF-16, with or without a byte order mark (BOM), optionally compressed.

All user-supplied text files are opened here, so data, settings and lists of names accept the same formats.
"""

import codecs
from collections.abc import Iterator
from contextlib import contextmanager
from io import TextIOWrapper
from pathlib import Path
from shlex import quote
from typing import Any, BinaryIO, TextIO

_PZSTD = b"\x50\x2a\x4d\x18"  # the skippable frame with which pzstd begins, and which xopen does not know
# xopen would open these too, but Python ends such a file without an error at a later stream that begins damaged.
_BZIP2 = b"BZh"  # a text, such as a random ID, may begin like this too
_XZ = b"\xfd7zXZ\0"
_REPACK = "unpack it, or compress it with gzip or zstd"
# The magic bytes of files that are not text, with a description and a remedy for each.
_NO_TEXT = {
    b"PK\x03\x04": "an Excel workbook or another zip file; give a workbook the extension .xlsx, or unpack it",
    b"\xd0\xcf\x11\xe0": "an Excel workbook; save it as .xlsx or as CSV UTF-8",
    b"PAR1\x15": "a parquet file; give it the extension .parquet",
    b"version https://git-lfs": "a Git LFS pointer; `git lfs pull` fetches the file itself",
    **{b"%s%d1AY&SY" % (_BZIP2, level): f"a bzip2 file; {_REPACK}" for level in range(1, 10)},
    _XZ: f"an xz file; {_REPACK}",
    b"%PDF-": "a PDF; save its content as text",
    b"\x89PNG": "an image",
    b"\xff\xd8\xff": "an image",
}
_BOMS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",  # must come before UTF-16, whose BOM is a prefix of this one
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_CODEC_ERRORS = ("error", "IsalError", "BadGzipFile", "ZstdError")
_SNIFF_BYTES = 4096  # bytes used to detect the encoding
# The encodings of Western Windows, Excel on a Mac, DOS and sqlcmd, Russian Windows and Chinese Windows.
_LEGACY = ("windows-1252", "macintosh", "cp850", "windows-1251", "gb18030")
_AROUND = 12  # bytes of context on each side of an invalid byte, so that the user can recognize the encoding
_MOST_CHARACTERS = 64 << 20  # the limit for a file that is read into memory at once


class NoText(ValueError):
    """Raised when a file is not readable text. The message says what the file is and what to do."""


def describe_binary_format(start: bytes) -> str:
    """Describe the non-text format that starts with these bytes and what to do, or return "" if it may be text."""
    return next((what for first, what in _NO_TEXT.items() if start.startswith(first)), "")


def encoding_of(start: bytes) -> str:
    """Detect the encoding from a file's first bytes: UTF-8, unless a BOM or UTF-16's zero bytes indicate another.

    Never raises.
    """
    marked = next((name for mark, name in _BOMS.items() if start.startswith(mark)), None)
    if marked:
        return marked
    # In UTF-16, a newline is two bytes of which one is zero, and so is a quote or letter at the start of the file.
    # Zeros elsewhere, or a single zero, are treated as part of the text.
    pairs = {start[at : at + 2] for at in range(0, len(start), 2)}
    big = b"\0\n" in pairs or start[:1] == b"\0"
    little = b"\n\0" in pairs or start[1:2] == b"\0"
    if big == little or start.count(0) == 1:
        return "utf-8"
    return "utf-16-be" if big else "utf-16-le"


@contextmanager
def open_text(path: Path, newline: str | None = None) -> Iterator[TextIO]:
    """Open a text file in its encoding, decompressing it if necessary. Raises OSError or NoText, also on reading."""
    with _decompressed(path) as (file, start):
        if found := describe_binary_format(start):
            raise NoText(f"not text, but {found}")
        try:
            with TextIOWrapper(file, encoding=encoding_of(start), newline=newline) as text:
                yield text
        except UnicodeDecodeError:
            raise NoText(_undecodable(path)) from None


def read_text(path: Path) -> str:
    """Read a small text file completely. Raises OSError or NoText."""
    with open_text(path) as file:
        text = file.read(_MOST_CHARACTERS + 1)
    if len(text) > _MOST_CHARACTERS:
        raise NoText(f"longer than {_MOST_CHARACTERS:,} characters, the limit for this kind of file")
    return text


def _undecodable(path: Path) -> str:
    """Explain a decoding failure: where the file is not UTF-8, how that reads in legacy encodings, and what to do."""
    with _decompressed(path) as (file, start):
        encoding = encoding_of(start)
        if not encoding.startswith("utf-8"):
            return f"{encoding.upper()}, but invalid or truncated; save it as UTF-8"
        for number, line in enumerate(file, start=1):
            try:
                line.decode()
            except UnicodeDecodeError as error:
                return f"line {number}: not UTF-8: {_readings(line, error.start)}; {_conversion(path)}"
    return "not UTF-8, or truncated"


@contextmanager
def _decompressed(path: Path) -> Iterator[tuple[BinaryIO, bytes]]:
    """Yield the file's content as a stream, and a peek at its first bytes."""
    from xopen import xopen  # noqa: PLC0415 - slow to import

    # xopen would trust a name, but browsers unpack a download and leave its extension.
    with path.open("rb") as named, open(named.fileno(), "rb", closefd=False) as raw:
        form = "zst" if raw.peek().startswith(_PZSTD) else None
        file: Any = raw if raw.peek().startswith((_BZIP2, _XZ)) else xopen(raw, "rb", threads=0, format=form)
        try:
            with file:
                yield file, file.peek(_SNIFF_BYTES)[:_SNIFF_BYTES]
        except Exception as error:
            # Each codec has an error class of its own, and which codecs xopen uses depends on the platform.
            if isinstance(error, EOFError) or type(error).__name__ in _CODEC_ERRORS:
                raise NoText(f"cannot be decompressed ({error}); copy it again") from None
            raise


def _readings(line: bytes, place: int) -> str:
    """Show the offending word in each legacy encoding. Almost any byte is valid in all, so the user must choose."""
    before = line[max(0, place - _AROUND) : place].split()
    after = line[place : place + _AROUND].split()
    word = (before[-1] if before and not line[place - 1 : place].isspace() else b"") + (after[0] if after else b"")
    return ", ".join(f"{word.decode(name, 'ignore')!r} in {name.upper()}" for name in _LEGACY)


def _conversion(path: Path) -> str:
    unpack = {".gz": "zcat", ".zst": "zstdcat", ".zstd": "zstdcat"}.get(path.suffix)
    name = path.with_suffix("") if unpack else path
    converted = quote(str(name.with_stem(f"{name.stem}-utf8")))
    command = f"iconv -f {_LEGACY[0].upper()} -t UTF-8"
    return "save it as UTF-8, or convert it from the encoding that looks correct: " + (
        f"{unpack} {quote(str(path))} | {command} > {converted}"
        if unpack
        else f"{command} {quote(str(path))} > {converted}"
    )
