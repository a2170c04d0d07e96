"""Journal entries and the hash chain that links each entry to all earlier ones.

This module does no I/O. Both SqlJournal and the schema migration use it.
"""

import hashlib
from dataclasses import dataclass


@dataclass(frozen=True)
class Entry:
    """The stored form of an event."""

    sequence: int  # 1, 2, 3, ... without gaps
    at: float  # federation seconds
    kind: str
    body: str  # JSON


def first_link(federation: str) -> str:
    """Return the initial value of a federation's hash chain."""
    return digest_of_text(f"raflora journal of {federation}")


def link_of(before: str, entry: Entry) -> str:
    """Return an entry's checksum. It covers the previous checksum, so any edit, reordering or gap is detected."""
    return digest_of_text(f"{before}|{text_of(entry)}")


def text_of(entry: Entry) -> str:
    """Return the text of an entry that is hashed."""
    return f"{entry.sequence}|{float(entry.at).hex()}|{entry.kind}|{entry.body}"


def digest_of_text(text: str) -> str:
    """Return the text's SHA-256 as a hex string."""
    return hashlib.sha256(text.encode()).hexdigest()
