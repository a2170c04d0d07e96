"""The summary of this site's prepared data. It is complete here; the agent decides what of it leaves the site."""

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b

from raflora.common.reports.counts import MAX_CLASSES
from raflora.common.reports.data_summary import DataSummary, length_histogram
from raflora.worker.data.hold_out import Fingerprint


@dataclass(frozen=True)
class TextLengths:
    """The lengths of the texts of a split."""

    tokens: Sequence[int] = ()  # of each record, before truncation
    max_length: int = 0
    num_truncated: int = 0
    num_empty: int = 0  # records without any token of their own


@dataclass(frozen=True)
class Split:
    """What a summary needs to know of the training or the test records."""

    fingerprints: Sequence[Fingerprint]  # one per record; None for a record that is known to be unique or unreadable
    class_counts: tuple[int, ...]
    lengths: TextLengths


def summary_of(train: Split, test: Split) -> DataSummary:
    """Summarize the training split, or the test split of a site that has no other."""
    main = train if train.fingerprints else test
    known = [mark for mark in main.fingerprints if mark is not None]
    has_classes = len(main.class_counts) <= MAX_CLASSES
    return DataSummary(
        num_records=len(main.fingerprints),
        class_counts=main.class_counts if has_classes else (),
        test_class_counts=test.class_counts if has_classes else (),
        lengths=length_histogram(main.lengths.tokens),
        max_length=main.lengths.max_length,
        num_truncated=main.lengths.num_truncated,
        num_empty=main.lengths.num_empty,
        num_duplicates=len(known) - len(set(known)),
        train_digest=_digest_of(train),
        test_digest=_digest_of(test),
    )


def _digest_of(split: Split) -> str:
    """Return a digest of all inputs in any order, or an empty string if some have no fingerprint."""
    if not split.fingerprints or None in split.fingerprints:
        return ""
    digest = blake2b(repr(split.class_counts).encode(), digest_size=16)
    for mark in sorted(map(repr, split.fingerprints)):
        digest.update(mark.encode())
    return digest.hexdigest()
