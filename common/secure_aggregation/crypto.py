"""Cryptographic primitives for secure aggregation: key agreement, mask generation and encrypted messages.

X25519, HKDF-SHA-256, AES-256 in counter mode and ChaCha20-Poly1305 all come from the `cryptography` package. Every
derivation includes the roster's digest, which binds the derived key to one roster.
"""

from typing import Any

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from numpy.typing import NDArray

from raflora.common.errors import InvalidRequest

KEY_BYTES = 32
SEAL_BYTES = 16  # the size of the authentication tag that encryption adds
_NONCE = bytes(12)  # a fixed nonce is safe because each key encrypts only one message
BLOCK_BYTES = 16  # of AES; every stream has its own key, and counts its blocks from zero
_PIECE_BYTES = 1 << 19  # mask bytes generated at a time, so that they stay in the CPU cache
_ZEROS = memoryview(bytes(_PIECE_BYTES))


def new_key() -> bytes:
    """Generate an X25519 private key."""
    return X25519PrivateKey.generate().private_bytes_raw()


def public_of(key: bytes) -> bytes:
    """Return the public key of a private key."""
    return X25519PrivateKey.from_private_bytes(key).public_key().public_bytes_raw()


def derive_shared_key(key: bytes, other: bytes, purpose: bytes) -> bytes:
    """Derive the secret shared by the owners of the private key `key` and the public key `other`.

    Raises InvalidRequest if the public key cannot produce a secure shared secret.
    """
    try:
        shared = X25519PrivateKey.from_private_bytes(key).exchange(X25519PublicKey.from_public_bytes(other))
    except ValueError:
        raise InvalidRequest("secure aggregation: a member's public key is not valid for key agreement") from None
    return HKDF(SHA256(), KEY_BYTES, None, purpose).derive(shared)


class MaskStream:
    """A sequential stream of uniform mask words of any width, derived from a seed and a segment index."""

    def __init__(self, seed: bytes, segment: int, *, first_block: int = 0) -> None:
        key = HKDF(SHA256(), KEY_BYTES, None, b"segment %d" % segment).derive(seed)
        self._cipher = Cipher(algorithms.AES256(key), modes.CTR(first_block.to_bytes(BLOCK_BYTES))).encryptor()

    def add_to(self, words: NDArray[np.unsignedinteger[Any]]) -> None:
        """Add the next words of the stream to a contiguous array, in place."""
        count = _PIECE_BYTES // words.itemsize
        for start in range(0, len(words), count):
            piece = words[start : start + count]
            piece += self._next(len(piece), words.itemsize)

    def subtract_from(self, words: NDArray[np.unsignedinteger[Any]]) -> None:
        """Subtract the next words of the stream from a contiguous array, in place."""
        count = _PIECE_BYTES // words.itemsize
        for start in range(0, len(words), count):
            piece = words[start : start + count]
            piece -= self._next(len(piece), words.itemsize)

    def _next(self, count: int, word_bytes: int) -> NDArray[np.unsignedinteger[Any]]:
        return np.frombuffer(self._cipher.update(_ZEROS[: count * word_bytes]), f"<u{word_bytes}")


def seal(key: bytes, content: bytes, receiver: str) -> bytes:
    """Encrypt a message for one receiver. `key` must not be used for any other message."""
    return ChaCha20Poly1305(key).encrypt(_NONCE, content, receiver.encode())


def unseal(key: bytes, sealed: bytes, receiver: str, sender: str) -> bytes:
    """Decrypt a message made by `seal`. Raises InvalidRequest, naming the sender, if authentication fails."""
    try:
        return ChaCha20Poly1305(key).decrypt(_NONCE, sealed, receiver.encode())
    except InvalidTag:
        raise InvalidRequest(
            f"secure aggregation: cannot decrypt the message from {sender!r} to {receiver!r}"
        ) from None
