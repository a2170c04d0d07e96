"""Keyed digests of the records and persons that a site has used, by which it knows them in any later export.

The file is a line that names its format, and then one entry per digest and use. It holds no ID and no text.
"""

import struct
from collections.abc import Iterable
from hashlib import blake2b
from pathlib import Path

from raflora.common.system.durable import write_durably
from raflora.worker.readers.rows import DataError
from raflora.worker.split_rule import USED_FILE, SplitRule, Use
from raflora.worker.trainer.tasks.site_data.record_keys import KeyedRow

_HEADER = b"raflora used records 1\n"
_ENTRY = struct.Struct("<16sBI")  # the digest, the use, and the first round of that use


class UsedRecords:
    """The used records of one site. Without a state folder, nothing is stored."""

    def __init__(self, rule: SplitRule, state_dir: Path | None = None, *, is_read_only: bool = False) -> None:
        """Read the file. Raises DataError if it is damaged."""
        self._key = bytes.fromhex(rule.key)
        self._with_answers = rule.with_answers
        path = None if state_dir is None else state_dir / USED_FILE
        self._rounds = _read(path) if path is not None and path.exists() else {}
        self._path = None if is_read_only else path

    def __bool__(self) -> bool:
        """Return whether any record has been used."""
        return bool(self._rounds)

    def has_content(self, record: KeyedRow, *uses: Use) -> bool:
        """Return whether a record with this input has had one of the uses."""
        digest = self._content_digest(record)
        return any((digest, use) in self._rounds for use in uses)

    def has_person(self, record: KeyedRow, *uses: Use) -> bool:
        """Return whether a record of this person has had one of the uses."""
        digest = self._person_digest(record)
        return any((digest, use) in self._rounds for use in uses)

    def is_in_adapter(self, record: KeyedRow, round_number: int) -> bool:
        """Return whether the global adapter of this round, or with 0 the latest one, was trained on the record."""
        first = self._rounds.get((self._content_digest(record), Use.TRAINED))
        return first is not None and (first <= round_number or not round_number)

    def add(self, records: Iterable[KeyedRow], use: Use, round_number: int) -> None:
        """Durably note that these records are about to be used."""
        digests = {digest for one in records for digest in (self._content_digest(one), self._person_digest(one))}
        if new := {(digest, use): round_number for digest in digests if digest and (digest, use) not in self._rounds}:
            rounds = self._rounds | new
            if self._path is not None:
                entries = sorted(_ENTRY.pack(digest, each, first) for (digest, each), first in rounds.items())
                write_durably(self._path, _HEADER + b"".join(entries), mode=0o600)
            self._rounds = rounds

    def _content_digest(self, record: KeyedRow) -> bytes:
        content = record.content(with_answers=self._with_answers)
        return blake2b(content, digest_size=16, key=self._key, person=b"content").digest()

    def _person_digest(self, record: KeyedRow) -> bytes:
        if record.person is None:
            return b""
        name = record.person.encode(errors="surrogatepass")
        return blake2b(name, digest_size=16, key=self._key, person=b"person").digest()


def _read(path: Path) -> dict[tuple[bytes, int], int]:
    content = path.read_bytes()
    if not content.startswith(_HEADER) or (len(content) - len(_HEADER)) % _ENTRY.size:
        raise DataError(f"{path} is damaged, so trained records could count as test records; restore it from a backup")
    return {(digest, use): first for digest, use, first in _ENTRY.iter_unpack(content[len(_HEADER) :])}
