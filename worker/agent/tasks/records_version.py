"""The version of a site's test records: a count of their changes, which is all that the coordinator learns of them."""

from contextlib import suppress
from pathlib import Path

from raflora.common.system.durable import write_durably

_FILE = "test-versions.txt"  # the digest of each version, one per line


def version_of(state_dir: Path, digest: str) -> int:
    """Return the version of the test records with this digest. A new one is stored before it can be sent. Blocking."""
    file = state_dir / _FILE
    digests = list[bytes]()
    with suppress(FileNotFoundError):
        digests = file.read_bytes().splitlines()
    if digests[-1:] != [digest.encode()]:
        digests.append(digest.encode())
        write_durably(file, b"\n".join(digests), mode=0o600)
    return len(digests) - 1
