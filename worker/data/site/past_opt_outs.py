"""The persons whom a site has ever left out, so that a damaged or forgotten list does not bring them back.

The file is a random key, followed by one keyed digest per person. It holds no ID.
"""

import secrets
from collections.abc import Collection
from hashlib import blake2b
from pathlib import Path

from raflora.common.system.durable import write_durably
from raflora.worker.readers.rows import DataError

FILE = "opted-out.bin"  # in the state folder
_SIZE_BYTES = 16  # of the key and of each digest


def check_and_note(state_dir: Path, *, gone: Collection[str], staying: Collection[str] | None) -> None:
    """Note the IDs that are left out. Raises DataError if an earlier one is staying. None: the IDs are unknown."""
    path = state_dir / FILE
    if not (gone or path.exists()):
        return
    content = path.read_bytes() if path.exists() else secrets.token_bytes(_SIZE_BYTES)
    if not content or len(content) % _SIZE_BYTES:
        raise DataError(f"{path} is damaged; check that data.opt_out is complete, and delete that file")
    key, *earlier = (content[start : start + _SIZE_BYTES] for start in range(0, len(content), _SIZE_BYTES))
    remedy = f"If they have agreed to take part again, delete {path}"
    if staying is None:
        raise DataError(f"persons have opted out at this site; restore data.opt_out and data.group_column. {remedy}")
    if back := _digests(staying, key).intersection(earlier):
        raise DataError(
            f"data.opt_out no longer lists {len(back):,} of the persons who opted out; restore the list. {remedy}"
        )
    if new := _digests(gone, key).difference(earlier):
        write_durably(path, key + b"".join(sorted([*earlier, *new])), mode=0o600)


def _digests(ids: Collection[str], key: bytes) -> set[bytes]:
    return {blake2b(each.encode(errors="surrogatepass"), digest_size=_SIZE_BYTES, key=key).digest() for each in ids}
