"""Formatting of untrusted text and byte counts for terminals, logs and gRPC statuses."""

from collections.abc import Sequence

from humanize import naturalsize


def plain(text: str, max_chars: int) -> str:
    """Make untrusted text safe to print on one line, and truncate it to `max_chars`.

    Escape characters, line breaks and bidirectional control characters are replaced. Never raises.
    """
    cut = text[: max_chars + 1]
    clean = "".join(char if char.isprintable() else " " if char in "\t\r\n" else "?" for char in cut)
    return clean if len(clean) <= max_chars else clean[: max_chars - 3] + "..."


def first_few(names: Sequence[str], most: int) -> str:
    """Join the first names, and mark that there are others: "a, b, ..."."""
    return ", ".join(names[:most]) + (", ..." if len(names) > most else "")


def some_and_count(names: Sequence[str], most: int = 3) -> str:
    """Join the first names, and count the others: "a, b, c and 2 more"."""
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


def human_bytes(size_bytes: int) -> str:
    """Format a byte count in binary units: 1536 -> "1.5 KiB", 24 << 30 -> "24.0 GiB"."""
    return naturalsize(size_bytes, binary=True)
