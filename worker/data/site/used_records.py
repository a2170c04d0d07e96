"""Keyed digests of the records and persons that a site has used, by which it knows them in any later export.

The file is a line that names its format, and then one entry per digest and use. It holds no ID and no text.
The split follows the digests of inputs and persons. Those of whole records only show which ones have gone or changed.
"""

import struct
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import cached_property
from hashlib import blake2b
from math import ceil, inf
from pathlib import Path

import numpy as np

from raflora.common.system.durable import write_durably
from raflora.worker.data.site.record_keys import KeyedRow
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state.split_rule import OWN_MODEL, USED_FILE, SplitRule, Use

_HEADER = b"raflora used records 1\n"
_ENTRY = struct.Struct("<16sBI")  # the digest, the use, and the first round of that use
_WHOLE = 16  # is added to the use of a whole record's digest


class UsedRecords:
    """The used records of one site. Without a state folder, nothing is stored."""

    def __init__(self, rule: SplitRule, state_dir: Path | None = None, *, is_read_only: bool = False) -> None:
        """Read the file. Raises DataError if it is damaged."""
        self._key = bytes.fromhex(rule.key)
        self._with_answers = rule.with_answers
        path = None if state_dir is None else state_dir / USED_FILE
        self._entries = _read(path) if path is not None and path.exists() else b""
        self._path = None if is_read_only else path

    def __bool__(self) -> bool:
        """Return whether any record has been used."""
        return bool(self._entries)

    @cached_property
    def _rounds(self) -> dict[int, dict[bytes, int]]:
        """The first round by use and digest. A start from the prepared copy does not need it."""
        found = defaultdict[int, dict[bytes, int]](dict)
        for digest, use, first in _ENTRY.iter_unpack(self._entries):
            found[use][digest] = first
        return found

    def has(self, digest: bytes, *uses: Use) -> bool:
        """Return whether the content or the person with this digest has had one of the uses."""
        return any(digest in self._rounds[use] for use in uses)

    def has_any(self, *uses: Use) -> bool:
        """Return whether any record has had one of the uses."""
        return any(self._rounds[use] for use in uses)

    def num_missing(self, records: Sequence[KeyedRow], round_number: int = 0) -> int:
        """Count the distinct records that an adapter was trained on and these lack. The round is as in `is_in_adapter`.

        For rounds without digests of whole records, the count is an estimate from those of inputs and persons.
        """
        whole = self._in_adapter(round_number, _WHOLE)
        count = len(whole.keys() - set(map(self._whole_digest, records)))
        first_whole = min(whole.values(), default=inf)
        if earlier := {digest for digest, first in self._in_adapter(round_number).items() if first < first_whole}:
            per_record = 1 + self._with_answers
            return max(count, ceil(len(earlier - self._digests_of(records)) / per_record))
        return count

    def is_in_adapter(self, record: KeyedRow, round_number: int) -> bool:
        """Return whether the global adapter of this round, or with 0 the latest one, was trained on the record."""
        digest = self.content_digests(record)[-1]
        first = self._rounds[Use.TRAINED].get(digest)
        if round_number == OWN_MODEL:
            return first is not None or digest in self._rounds[Use.PERSONALIZED]
        return first is not None and (first <= round_number or not round_number)

    def add(self, records: Sequence[KeyedRow], use: Use, round_number: int) -> None:
        """Durably note that these records are about to be used."""
        digests = {use: self._digests_of(records), use + _WHOLE: set(map(self._whole_digest, records))}
        new = ((digest, code) for code, own in digests.items() for digest in own.difference(self._rounds[code]))
        if added := b"".join(_ENTRY.pack(digest, code, round_number) for digest, code in new):
            entries = np.sort(np.frombuffer(self._entries + added, f"S{_ENTRY.size}")).tobytes()
            if self._path is not None:
                write_durably(self._path, _HEADER + entries, mode=0o600)
            self._entries = entries
        del self._rounds

    def content_digests(self, record: KeyedRow) -> list[bytes]:
        """Return the digest of the record's input, and then, if the rule has it, that of its input and answer."""
        contents = dict.fromkeys((record.given, record.content(with_answers=self._with_answers)))
        return [blake2b(content, digest_size=16, key=self._key, person=b"content").digest() for content in contents]

    def person_digest(self, record: KeyedRow) -> bytes:
        """Return the digest of the record's person, which is empty if it has none."""
        return b"" if record.person is None else self.id_digest(record.person)

    def id_digest(self, canonical: str) -> bytes:
        """Return the digest of a person's canonical ID."""
        name = canonical.encode(errors="surrogatepass")
        return blake2b(name, digest_size=16, key=self._key, person=b"person").digest()

    def _whole_digest(self, record: KeyedRow) -> bytes:
        whole = record.content(with_answers=True) + record.details
        return blake2b(whole, digest_size=16, key=self._key, person=b"record").digest()

    def _in_adapter(self, round_number: int, offset: int = 0) -> dict[bytes, int]:
        trained = self._rounds[Use.TRAINED + offset]
        if round_number == OWN_MODEL:
            return self._rounds[Use.PERSONALIZED + offset] | trained
        return {digest: first for digest, first in trained.items() if first <= round_number or not round_number}

    def _digests_of(self, records: Iterable[KeyedRow]) -> set[bytes]:
        return {digest for one in records for digest in (*self.content_digests(one), self.person_digest(one))} - {b""}


def _read(path: Path) -> bytes:
    content = path.read_bytes()
    if not content.startswith(_HEADER) or (len(content) - len(_HEADER)) % _ENTRY.size:
        raise DataError(f"{path} is damaged, so trained records could count as test records; restore it from a backup")
    return content[len(_HEADER) :]
