"""The check that keeps a command from replacing a file that it did not write."""

from pathlib import Path

from raflora.common.errors import ConfigError

_READ_BYTES = 4096


def check_replaceable(path: Path | None, mark: str) -> None:
    """Raise ConfigError if a file has content, and lacks near its start the `mark` that this command's output has."""
    if path is None or not path.is_file():
        return
    with path.open("rb") as file:
        start = file.read(_READ_BYTES)
    if start and mark.encode() not in start:
        raise ConfigError(f"{path}: exists, and this command did not write it; delete it or choose another name")
