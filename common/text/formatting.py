"""Formatting of untrusted text and byte counts for terminals, logs and gRPC statuses."""

from humanize import naturalsize


def plain(text: str, max_chars: int) -> str:
    """Make untrusted text safe to print on one line, and truncate it to `max_chars`.

    Escape characters, line breaks and bidirectional control characters are replaced. Never raises.
    """
    cut = text[: max_chars + 1]
    clean = "".join(char if char.isprintable() else " " if char in "\t\r\n" else "?" for char in cut)
    return clean if len(clean) <= max_chars else clean[: max_chars - 3] + "..."


def human_bytes(size_bytes: int) -> str:
    """Format a byte count in binary units: 1536 -> "1.5 KiB", 24 << 30 -> "24.0 GiB"."""
    return naturalsize(size_bytes, binary=True)
