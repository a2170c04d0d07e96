"""Shamir's secret sharing for 32-byte secrets. A threshold of shares recovers a secret, and fewer reveal nothing."""

import secrets
from collections.abc import Mapping

PRIME = 2**256 + 297  # the smallest prime above every 32-byte secret
SECRET_BYTES = 32
SHARE_BYTES = 33  # enough for any number below the prime


def split_secret(secret: bytes, threshold: int, holders: int) -> list[bytes]:
    """Split a secret into one share for each of the holders 1, 2, ... Any `threshold` shares recover it."""
    coefficients = [int.from_bytes(secret), *(secrets.randbelow(PRIME) for _ in range(threshold - 1))]
    return [_value(coefficients, holder).to_bytes(SHARE_BYTES) for holder in range(1, holders + 1)]


def recover(shares: Mapping[int, bytes]) -> bytes:
    """Recover a secret from shares keyed by holder. Too few or inconsistent shares yield a wrong value."""
    secret = 0
    for holder, share in shares.items():
        numerator = denominator = 1
        for other in shares:
            if other != holder:
                numerator = numerator * other % PRIME
                denominator = denominator * (other - holder) % PRIME
        secret += int.from_bytes(share) * numerator * pow(denominator, -1, PRIME)
    # Invalid shares can yield a value above 32 bytes. Reduce it so that it is a wrong secret, not an OverflowError.
    return (secret % PRIME % (1 << 8 * SECRET_BYTES)).to_bytes(SECRET_BYTES)


def _value(coefficients: list[int], at: int) -> int:
    value = 0
    for coefficient in reversed(coefficients):
        value = (value * at + coefficient) % PRIME
    return value
