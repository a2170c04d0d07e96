"""The cryptography of masked sums: keys, what two members agree on, pads, and messages that one member can read.

X25519, HKDF-SHA-256, AES-256 in counter mode and ChaCha20-Poly1305, all of the package cryptography. A key serves one
roster: its digest is in everything that is derived.
"""

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from raflora.common.errors import InvalidRequest
from raflora.common.secure_aggregation.quantization import WORD_BYTES, Words

KEY_BYTES = 32
SEAL_BYTES = 16  # that a sealed message is longer
_NONCE = bytes(12)  # a key seals one message only
_COUNTER = bytes(16)  # where every stream begins; its key is for nothing else
_PIECE_WORDS = 1 << 18  # of a pad at one time: stays in the processor's cache
_ZEROS = memoryview(bytes(_PIECE_WORDS * WORD_BYTES))


def new_key() -> bytes:
    """A private key."""
    return X25519PrivateKey.generate().private_bytes_raw()


def public_of(key: bytes) -> bytes:
    """Its public half."""
    return X25519PrivateKey.from_private_bytes(key).public_key().public_bytes_raw()


def agreed(key: bytes, other: bytes, purpose: bytes) -> bytes:
    """What the owner of this key and the owner of that public key both know, and nobody else.

    Raises InvalidRequest for a public key with which nothing would be secret.
    """
    try:
        shared = X25519PrivateKey.from_private_bytes(key).exchange(X25519PublicKey.from_public_bytes(other))
    except ValueError:
        raise InvalidRequest("masked sum: a member's key is none that a secret can be agreed on with") from None
    return HKDF(SHA256(), KEY_BYTES, None, purpose).derive(shared)


class Pad:
    """Uniform words from a seed, another stream for each segment; taken in order."""

    def __init__(self, seed: bytes, segment: int) -> None:
        key = HKDF(SHA256(), KEY_BYTES, None, b"segment %d" % segment).derive(seed)
        self._cipher = Cipher(algorithms.AES256(key), modes.CTR(_COUNTER)).encryptor()

    def add_to(self, words: Words) -> None:
        """Adds the next words of the stream to a contiguous array."""
        for start in range(0, len(words), _PIECE_WORDS):
            piece = words[start : start + _PIECE_WORDS]
            piece += self._next(len(piece))

    def subtract_from(self, words: Words) -> None:
        """Likewise."""
        for start in range(0, len(words), _PIECE_WORDS):
            piece = words[start : start + _PIECE_WORDS]
            piece -= self._next(len(piece))

    def _next(self, count: int) -> Words:
        return np.frombuffer(self._cipher.update(_ZEROS[: count * WORD_BYTES]), "<u2")


def seal(key: bytes, content: bytes, receiver: str) -> bytes:
    """For one reader; `key` is for this one message."""
    return ChaCha20Poly1305(key).encrypt(_NONCE, content, receiver.encode())


def unseal(key: bytes, sealed: bytes, receiver: str, sender: str) -> bytes:
    """The inverse. Raises InvalidRequest, which names the sender, if it was sealed otherwise."""
    try:
        return ChaCha20Poly1305(key).decrypt(_NONCE, sealed, receiver.encode())
    except InvalidTag:
        raise InvalidRequest(f"masked sum: what {sender!r} has sealed for {receiver!r} cannot be opened") from None
