"""Warnings, with counts, about data that is less useful for training or evaluation than its owner may expect.

They are logged when the data is loaded, and only to the site's own log.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

import structlog

from raflora.common.text.formatting import first_few
from raflora.worker.readers.rows import Row

OWN_LIMIT = "data.max_length"
_SHOWN = 5  # names per log line
_MANY_UNKNOWN = 0.2  # fraction of all tokens

log = structlog.get_logger()


def warn_truncated(
    *, num_cut: int, num_left_out: int = 0, num_records: int, max_length: int, limit: str = OWN_LIMIT
) -> None:
    """Warn about records that exceed the maximum input length, which `limit` has set."""
    if num_cut or num_left_out:
        log.warning(
            "examples longer than data.max_length",
            max_length=max_length,
            **({} if limit == OWN_LIMIT else {"limited_by": limit}),
            end_cut_off=num_cut,
            left_out=num_left_out,
            of=num_records,
            why="examples that would lose their whole answer are left out"
            if num_left_out
            else "the model does not see the truncated part",
        )


def warn_changed_records(rows: Sequence[Row], notes: Sequence[Sequence[str]], *, is_training: bool) -> tuple[str, ...]:
    """Count the records that have each note, warn about them, and return the same as lines for the site to read."""
    split = "training" if is_training else "test"
    lines = []
    for note, count in Counter(note for own in notes for note in dict.fromkeys(own)).items():
        first = next(row.where for row, own in zip(rows, notes, strict=True) if note in own)
        log.warning(f"{split} records are not used as written", why=note, records=count, of=len(rows), first=first)
        lines.append(f"{count:,} of {len(rows):,} {split} records: {note} (first: {first})")
    return tuple(lines)


def warn_unknown_tokens(texts: Iterable[Sequence[int]], unknown: int | None) -> None:
    """Warn if many tokens are unknown to the model, for example because of another language or upper-case letters."""
    if unknown is None:
        return
    total = num_unknown = 0
    for ids in texts:
        total += len(ids)
        num_unknown += ids.count(unknown)
    if num_unknown > _MANY_UNKNOWN * total:
        log.warning(
            "the model does not know many of the words",
            unknown=num_unknown,
            of=total,
            why="they all become the unknown token; check that the tokenizer is the base model's and fits the language",
        )


def warn_missing_classes(found: Collection[str], known: Sequence[str], *, is_training: bool) -> None:
    """Warn about the federation's classes or entity types that occur in none of this site's records."""
    if missing := [name for name in known if name not in found]:
        log.warning(
            f"classes without a {'training' if is_training else 'test'} record",
            classes=first_few(missing, _SHOWN),
            missing=len(missing),
            of=len(known),
            why="this site does not train on them" if is_training else "this site's evaluation does not cover them",
        )


def warn_skipped_files(files: Sequence[Path], wanted: str = "picture of a class") -> None:
    """Warn about the files in a folder that are not read, because they are not what is `wanted`."""
    if files:
        kinds = Counter(path.suffix.lower() or "no extension" for path in files)
        log.warning(
            f"files that are no {wanted} are passed over",
            files=len(files),
            endings=", ".join(f"{kind} ({count})" for kind, count in kinds.most_common(_SHOWN)),
        )


def warn_unread_parts(source: str, notes: Iterable[str]) -> None:
    """Warn about the files that are not read in a folder of tables or documents."""
    for note in notes:
        log.warning("files are not read", data=source, why=note)


def warn_unknown_values(source: str, problem: str) -> None:
    """Warn about labels and cells whose value is unknown. `problem` is empty if there are none."""
    if problem:
        log.warning("unknown labels or values", data=source, why=problem)


def warn_unwritable(num_affected: int, num_records: int) -> None:
    """Warn about target texts with characters that are not in the model's vocabulary."""
    if num_affected:
        why = "the tokenizer lacks some of their characters, as T5's lacks { and <; choose a model that has them"
        log.warning("targets that the model cannot write", records=num_affected, of=num_records, why=why)
