"""Bytes as people read them, in a screen, a log and a reason alike: GiB and its kin. Pure; imports nothing."""

_KIBI = 1024


def plain(text: str, max_chars: int) -> str:
    """The text without what a terminal would obey (escapes, line ends, marks that turn the direction), and cut.

    Never an error.
    """
    cut = text[: max_chars + 1]
    clean = "".join(char if char.isprintable() else " " if char in "\t\r\n" else "?" for char in cut)
    return clean if len(clean) <= max_chars else clean[: max_chars - 3] + "..."


def human_bytes(size_bytes: int) -> str:
    """1536 -> "1.5 KiB", 24 << 30 -> "24.0 GiB"."""
    if size_bytes < _KIBI:
        return f"{size_bytes} B"
    size = size_bytes / _KIBI
    for unit in ("KiB", "MiB", "GiB"):
        if size < _KIBI:
            return f"{size:.1f} {unit}"
        size /= _KIBI
    return f"{size:.1f} TiB"
