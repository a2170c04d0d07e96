"""Reading of text files in UTF-8 or UTF-16, with or without a byte order mark (BOM), optionally with gzip or zstd.

All user-supplied text files are opened here, so data, settings and lists of names accept the same formats.
"""

import codecs
import gzip
import zlib
from functools import partial
from importlib.util import find_spec
from io import BufferedReader, RawIOBase, TextIOWrapper, UnsupportedOperation
from pathlib import Path
from shlex import quote
from typing import Any, BinaryIO, TextIO

_PACKED = b"\x1f\x8b"  # gzip's first two bytes
_ZSTD = (b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18")  # a frame, and the skippable one with which pzstd begins
# The magic bytes of files that are not text, with a description and a remedy for each.
_NO_TEXT = {
    b"PK\x03\x04": "an Excel workbook or another zip file; give a workbook the extension .xlsx, or unpack it",
    b"\xd0\xcf\x11\xe0": "an Excel workbook; save it as .xlsx or as CSV UTF-8",
    b"BZh9": "compressed with bzip2; decompress it, or use gzip",
    b"\xfd7zXZ": "compressed with xz; decompress it, or use gzip",
    b"\x28\xb5\x2f\xfd": "compressed with zstd; decompress it, or use gzip",
    b"PAR1\x15": "a parquet file; give it the extension .parquet",
    b"version https://git-lfs": "a Git LFS pointer; `git lfs pull` fetches the file itself",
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


def open_text(path: Path, newline: str | None = None) -> TextIO:
    """Open a text file in its detected encoding, decompressing it if necessary.

    Raises OSError or NoText. Later reads raise EOFError or zlib.error if a gzip file is truncated or corrupt.
    """
    file, start = _open(path)
    if found := describe_binary_format(start):
        file.close()
        raise NoText(f"not text, but {found}")
    return TextIOWrapper(file, encoding=encoding_of(start), newline=newline)


def read_text(path: Path) -> str:
    """Read a small text file completely. Raises OSError or NoText."""
    try:
        with open_text(path) as file:
            text = file.read(_MOST_CHARACTERS + 1)
    except UnicodeDecodeError:
        raise NoText(undecodable(path)) from None
    except (EOFError, zlib.error):
        raise NoText("a truncated or corrupt gzip file") from None
    if len(text) > _MOST_CHARACTERS:
        raise NoText(f"longer than {_MOST_CHARACTERS:,} characters, the limit for this kind of file")
    return text


def undecodable(path: Path) -> str:
    """Explain a decoding failure: where the file is not UTF-8, how that reads in legacy encodings, and what to do."""
    file, start = _open(path)
    with file:
        encoding = encoding_of(start)
        if not encoding.startswith("utf-8"):
            return f"{encoding.upper()}, but invalid or truncated; save it as UTF-8"
        for number, line in enumerate(file, start=1):
            try:
                line.decode()
            except UnicodeDecodeError as error:
                return f"line {number}: not UTF-8: {_readings(line, error.start)}; {_conversion(path)}"
    return "not UTF-8, or truncated"


def _open(path: Path) -> tuple[BinaryIO, bytes]:
    """Open the file as a decompressed binary stream, and return it with a peek at its first bytes."""
    file: Any = path.open("rb")  # the caller closes it
    if file.peek(len(_PACKED)).startswith(_PACKED):
        file.close()
        file = gzip.open(path)  # noqa: SIM115
    elif file.peek().startswith(_ZSTD) and find_spec("pyarrow"):
        file.close()
        file = BufferedReader(_ZstdFile(path))
    return file, file.peek(_SNIFF_BYTES)[:_SNIFF_BYTES]


class _ZstdFile(RawIOBase):
    """Arrow's decompressing stream, with the rewinding that the readers need."""

    def __init__(self, path: Path) -> None:
        import pyarrow  # noqa: PLC0415 # only a worker's installation has it

        self._open = partial(pyarrow.input_stream, path, compression="zstd")
        self._stream = self._open()
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = 0) -> int:
        if offset or whence:
            raise UnsupportedOperation("a zstd file can only be rewound")
        self._stream = self._open()
        self._position = 0
        return 0

    def readinto(self, buffer: Any) -> int:
        try:
            count = int(self._stream.readinto(buffer))
        except OSError as error:
            raise NoText(f"cannot be decompressed ({error}); copy it again, or unpack it with `zstd -d`") from None
        self._position += count
        return count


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
