"""The software version and the range of supported protocol versions."""

import re
from functools import cache
from importlib.metadata import PackageNotFoundError, version

PROTOCOL = 1
PROTOCOL_OLDEST = 1
_RELEASE = re.compile(r"\d{1,9}(\.\d{1,9})+")


@cache  # the version is read from a file, and every status request needs it
def software_version() -> str:
    """Return the installed version, or "0+source" if the package is not installed."""
    try:
        return version("raflora")
    except PackageNotFoundError:
        return "0+source"


def is_older(version: str, than: str) -> bool:
    """Return whether one release precedes another. Returns False if either is not a release ("0+source", "")."""
    releases = [_RELEASE.match(text) for text in (version, than)]
    if not all(releases):
        return False
    one, other = ([int(part) for part in release[0].split(".")] for release in releases if release)
    return one < other
