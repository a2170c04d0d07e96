"""The persons whom a site has ever left out or listed, so that a damaged or forgotten list does not bring them back.

The file is a random key, followed by keyed digests of each ID as it was spelled and in its canonical form.
It holds no ID.
"""

import secrets
from collections.abc import Collection
from hashlib import blake2b
from pathlib import Path

from raflora.common.system.durable import write_durably
from raflora.worker.readers.person_ids import canonical_id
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
    noted = set(earlier)
    back = [each for each in staying if noted & {_digest(each, key), _any_spelling(each, key)}]
    if back:
        raise DataError(
            f"data.opt_out no longer lists {len(back):,} of the persons who opted out; restore the list. {remedy}"
        )
    if new := {digest for each in gone for digest in (_digest(each, key), _any_spelling(each, key))} - noted:
        write_durably(path, key + b"".join(sorted([*earlier, *new])), mode=0o600)


def _any_spelling(padded: str, key: bytes) -> bytes:
    return _digest(canonical_id(padded), key, kind=b"canonical")


def _digest(name: str, key: bytes, *, kind: bytes = b"") -> bytes:
    return blake2b(name.encode(errors="surrogatepass"), digest_size=_SIZE_BYTES, key=key, person=kind).digest()
