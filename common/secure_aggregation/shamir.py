"""Shamir's secret sharing of 32-byte secrets: so many shares give the secret, fewer say nothing of it."""

import secrets
from collections.abc import Mapping

PRIME = 2**256 + 297  # the smallest one above every 32-byte secret
SECRET_BYTES = 32
SHARE_BYTES = 33  # of a number below the prime


def divide(secret: bytes, threshold: int, holders: int) -> list[bytes]:
    """A share for each of the holders 1, 2, ...; any `threshold` of them give the secret."""
    coefficients = [int.from_bytes(secret), *(secrets.randbelow(PRIME) for _ in range(threshold - 1))]
    return [_value(coefficients, holder).to_bytes(SHARE_BYTES) for holder in range(1, holders + 1)]


def recover(shares: Mapping[int, bytes]) -> bytes:
    """The secret of these shares, by holder; something else if they are too few or not of one secret."""
    secret = 0
    for holder, share in shares.items():
        numerator = denominator = 1
        for other in shares:
            if other != holder:
                numerator = numerator * other % PRIME
                denominator = denominator * (other - holder) % PRIME
        secret += int.from_bytes(share) * numerator * pow(denominator, -1, PRIME)
    # The prime is above 32 bytes: what does not fit is of no secret, and must not be an error of another kind.
    return (secret % PRIME % (1 << 8 * SECRET_BYTES)).to_bytes(SECRET_BYTES)


def _value(coefficients: list[int], at: int) -> int:
    value = 0
    for coefficient in reversed(coefficients):
        value = (value * at + coefficient) % PRIME
    return value
