"""The seal by which a file of `raflora deidentify` is recognized, wherever it is copied, until it is changed.

It is 64 bits of the content's digest, written as spaces and tabs after the last record. JSON ignores them. The
digest's next 64 bits take their place if a record's treatment has depended on other persons' records.
"""

import hashlib
import os
from pathlib import Path

_BITS = 64
_AS_BLANKS = str.maketrans("01", " \t")
_CHUNK_BYTES = 1 << 20


def seal_of(digest: bytes, *, is_independent: bool) -> bytes:
    """Return what ends a file whose content up to there has this SHA-256 digest."""
    bits = digest[: _BITS // 8] if is_independent else digest[_BITS // 8 : _BITS // 4]
    return f"{int.from_bytes(bits):0{_BITS}b}\n".translate(_AS_BLANKS).encode()


def is_sealed(path: Path) -> bool:
    """Return whether `raflora deidentify` wrote exactly this file."""
    return independence_of(path) is not None


def independence_of(path: Path) -> bool | None:
    """Return the `is_independent` of the file's seal, or None if it has no valid one."""
    try:
        with path.open("rb") as file:
            size_bytes = file.seek(-_BITS - 1, os.SEEK_END)
            if (seal := file.read()).strip():
                return None
            total = hashlib.sha256()
            file.seek(0)
            for start in range(0, size_bytes, _CHUNK_BYTES):
                total.update(file.read(min(_CHUNK_BYTES, size_bytes - start)))
    except OSError:  # also a file that is shorter than a seal
        return None
    return {seal_of(total.digest(), is_independent=each): each for each in (True, False)}.get(seal)
