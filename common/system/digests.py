"""SHA-256 digests of large contents, each computed once per process.

A round verifies the same files several times. Every verification reads all bytes, but recognizes a known content by its
GMAC, which is several times faster. The key and the tags never leave the process, so nobody can construct a collision.

A file that a site computes for its own use needs no digest, but only a checksum against damage.
"""

import hashlib
import secrets
import threading
from collections.abc import Callable
from pathlib import Path

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

_CHUNK_BYTES = 1 << 19  # stays in the CPU cache; a smaller content is not remembered
_MAX_KNOWN = 4096
_CIPHER = Cipher(algorithms.AES(secrets.token_bytes(16)), modes.GCM(bytes(12)))
_PUBLIC_CIPHER = Cipher(algorithms.AES(bytes(16)), modes.GCM(bytes(12)))
_CHECKSUM_SUFFIX = "-gmac"

_known: dict[bytes, str] = {}  # digests by tag, oldest first
_lock = threading.Lock()


class Hasher:
    """An incremental SHA-256 whose result `digest_of_file` remembers."""

    def __init__(self) -> None:
        self._sha256 = hashlib.sha256()
        self._gmac = _CIPHER.encryptor()
        self.size_bytes = 0
        self._is_remembered = False

    def update(self, data: bytes | memoryview) -> None:
        """Add the next bytes."""
        self._sha256.update(data)
        self.size_bytes += len(data)
        if not self._is_remembered:
            self._gmac.authenticate_additional_data(data)

    def hexdigest(self) -> str:
        """Return the digest of the bytes so far."""
        digest = self._sha256.hexdigest()
        if self.size_bytes >= _CHUNK_BYTES and not self._is_remembered:
            self._is_remembered = True
            self._gmac.finalize()
            with _lock:
                _known[self._gmac.tag] = digest
                if len(_known) > _MAX_KNOWN:
                    del _known[next(iter(_known))]
        return digest


class Checksum:
    """An incremental checksum, which is equal in every process. Anybody can construct a collision."""

    def __init__(self) -> None:
        self._gmac = _PUBLIC_CIPHER.encryptor()

    def update(self, data: bytes | memoryview) -> None:
        """Add the next bytes."""
        self._gmac.authenticate_additional_data(data)

    def hexdigest(self) -> str:
        """Return the checksum, which is never a valid digest. Call this once."""
        self._gmac.finalize()
        return self._gmac.tag.hex() + _CHECKSUM_SUFFIX


def checksum_of_file(path: Path) -> str:
    """Return the file's Checksum."""
    checksum = Checksum()
    _read(path, checksum.update)
    return checksum.hexdigest()


def is_checksum(text: str) -> bool:
    """Tell a checksum from a digest."""
    return text.endswith(_CHECKSUM_SUFFIX)


def digest_of_file(path: Path) -> str:
    """Return the file's SHA-256 as a hex string."""
    gmac = _CIPHER.encryptor()
    _read(path, gmac.authenticate_additional_data)
    gmac.finalize()
    if digest := _known.get(gmac.tag):
        return digest
    hasher = Hasher()  # with a tag of its own, because the file may have changed meanwhile
    _read(path, hasher.update)
    return hasher.hexdigest()


def _read(path: Path, consume: Callable[[memoryview], None]) -> None:
    buffer = memoryview(bytearray(_CHUNK_BYTES))
    with path.open("rb", buffering=0) as file:
        while length := file.readinto(buffer):
            consume(buffer[:length])
