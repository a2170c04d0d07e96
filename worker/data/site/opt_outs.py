"""The persons who opted out. They leave after the split is made, so that nobody else changes sides."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import structlog

from raflora.worker.config import DataConfig
from raflora.worker.data.groups import written_groups_of
from raflora.worker.data.site import past_opt_outs
from raflora.worker.data.site.opt_out_list import KEPT_DIGITS, KnownIds, listed_ids
from raflora.worker.data.site.used_records import UsedRecords
from raflora.worker.readers.person_ids import canonical_id, has_lost_digits, padded_id, spellings_of
from raflora.worker.readers.reading import read_lines
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.site_state.split_rule import Use, read_rule

_COUNTED = "persons who opted out: {}, with {} records; listed but not found: {}"
_SHOWN = 5  # places per log line
_MAX_ABSENT = 10_000  # listed persons without a record; more make a register, of which a site keeps no copy

log = structlog.get_logger()


@dataclass(frozen=True)
class _File:
    """The IDs of one data file."""

    spellings: Mapping[str, set[str]]  # as `spellings_of` returns them
    by_number: Mapping[str, set[str]]  # for paths, the canonical IDs that have this number after a word

    def persons_named(self, listed: str) -> set[str]:
        """Return the padded IDs that an entry of the list stands for."""
        canonical = canonical_id(listed)
        names = {canonical} | self.by_number.get(canonical, set())
        return {padded for name in names for padded in self.spellings.get(name, ())}


def without_opt_outs(
    train: Sequence[Row],
    test: Sequence[Row],
    config: DataConfig,
    *,
    state_dir: Path | None = None,
) -> tuple[list[Row], list[Row], str]:
    """Return both splits without these persons, and their count in words. Raises DataError.

    An entry stands for all spellings of its ID, as a group does.
    A `state_dir` remembers these persons, and none of them may return.
    """
    if config.opt_out is None:
        _check_nobody_returns(state_dir, [*train, *test], config, set())
        return list(train), list(test), ""
    if not config.has_groups:
        raise DataError("data.opt_out lists persons, so it needs data.group_column or data.group_by")
    written = [written_groups_of(rows, config) for rows in (train, test)]
    _check_ids([*train, *test], [*written[0], *written[1]])
    sources = written if config.test is not None else [[*written[0], *written[1]]] * 2
    files = [_file_of(ids, config) for ids in sources]
    listed = _read_list(config, files)
    gone = [{person for entry in listed for person in file.persons_named(entry)} for file in files]
    kept, tested = (
        [row for row, name in zip(rows, ids, strict=True) if padded_id(name or "") not in persons]
        for rows, ids, persons in zip((train, test), written, gone, strict=True)
    )
    if train and not kept:
        raise DataError(f"data.opt_out: {config.opt_out} lists everybody in the training split")
    unknown = {entry: where for entry, where in listed.items() if not any(file.persons_named(entry) for file in files)}
    _check_matches(config, len(listed), list(unknown.values()))
    absent = unknown if len(unknown) <= _MAX_ABSENT else ()
    _check_nobody_returns(state_dir, [*kept, *tested], config, {*gone[0], *gone[1], *absent})
    num_persons = len({canonical_id(person) for persons in gone for person in persons})
    num_records = len(train) + len(test) - len(kept) - len(tested)
    counted = _COUNTED.format(num_persons, num_records, len(unknown))
    if listed and (num_unnamed := sum(not name for ids in written for name in ids)):
        counted += f"; records without an ID, which stay in: {num_unnamed}"
    return kept, tested, counted


def listed_among(written: Sequence[str | None], config: DataConfig) -> set[str]:
    """Return those of these IDs that `config.opt_out` lists in any spelling. Raises DataError."""
    file = _file_of(written, config)
    gone = {person for entry in _read_list(config, [file]) for person in file.persons_named(entry)}
    return {name for name in written if name and padded_id(name) in gone}


def may_list_trained_person(state_dir: Path, config: DataConfig) -> bool:
    """Return False only if the site has trained on nobody in `config.opt_out`. Reads no record. Raises DataError."""
    used = UsedRecords(read_rule(state_dir), state_dir, is_read_only=True)

    def is_trained(written: str) -> bool:
        return used.has(used.id_digest(canonical_id(written)), Use.TRAINED)

    listed = _entries(config, KnownIds(config.group_column or "", is_trained, have_digits=True, beginnings=frozenset()))
    # A bare number also stands for a folder such as patient7, whose digest cannot be derived from it.
    is_unclear = config.group_column is None and config.group_by == "path" and any(map(str.isdigit, listed))
    return not used or is_unclear or any(map(is_trained, listed))


def _check_nobody_returns(state_dir: Path | None, kept: Sequence[Row], config: DataConfig, gone: set[str]) -> None:
    """Remember the padded IDs in `gone`. Raises DataError if `kept` has a person who was remembered before."""
    if state_dir is None or not (gone or (state_dir / past_opt_outs.FILE).exists()):
        return
    if not config.has_groups:
        return past_opt_outs.check_and_note(state_dir, gone=(), staying=None)
    staying = {padded_id(name) for name in written_groups_of(kept, config) if name}
    past_opt_outs.check_and_note(state_dir, gone=gone - staying, staying=staying)


def _check_ids(rows: Sequence[Row], written: Sequence[str | None]) -> None:
    for row, name in zip(rows, written, strict=True):
        if name and has_lost_digits(name):
            raise DataError(
                f"{row.where}: a spreadsheet has rounded this record's ID, so data.opt_out cannot be applied; export "
                "the data again with the IDs as text"
            )


def _file_of(written: Sequence[str | None], config: DataConfig) -> _File:
    spellings = spellings_of(written)
    by_number: dict[str, set[str]] = {}
    for name in spellings if config.group_column is None and config.group_by == "path" else ():
        if number := re.fullmatch(r"\D+([0-9]+)", name):
            by_number.setdefault(canonical_id(number[1]), set()).add(name)
    return _File(spellings, by_number)


def _read_list(config: DataConfig, files: Sequence[_File]) -> dict[str, str]:
    known = KnownIds(
        column=config.group_column or "",
        has=lambda cell: bool(cell) and any(file.persons_named(cell) for file in files),
        have_digits=all(re.search("[0-9]", name) for file in files for name in file.spellings),
        beginnings=frozenset(
            name[:KEPT_DIGITS] for file in files for name in file.spellings if name[KEPT_DIGITS + 1 :]
        ),
    )
    return _entries(config, known)


def _entries(config: DataConfig, known: KnownIds) -> dict[str, str]:
    """Return where each padded ID stands in the list."""
    assert config.opt_out is not None  # noqa: S101
    try:
        lines = read_lines(config.opt_out.expanduser(), [known.column or "patient_id"])
        listed = listed_ids(lines, known)
    except DataError as error:
        raise DataError(f"data.opt_out: {error}") from None
    if empty := [where for where, cell in listed if not cell]:
        raise DataError(
            f"data.opt_out: {empty[0]}: the column of IDs is empty in {len(empty):,} of {len(listed):,} lines, so "
            "these persons would be trained on; add their IDs, or delete the lines"
        )
    return {padded_id(cell): where for where, cell in listed}


def _check_matches(config: DataConfig, num_listed: int, unknown: Sequence[str]) -> None:
    if not num_listed and not config.opt_out_may_match_nobody:
        raise DataError(
            f"data.opt_out: {config.opt_out} is empty; export it again. If nobody has opted out yet, remove "
            "data.opt_out; set it again and restart the worker once somebody does"
        )
    if num_listed and len(unknown) == num_listed and not config.opt_out_may_match_nobody:
        raise DataError(
            f"data.opt_out: none of the {num_listed:,} IDs in {config.opt_out} is in the data; check that the list has "
            f"the same kind of ID as {config.group_column or 'the records'}. If it rightly matches nobody, as a "
            "national register may, confirm that with data.opt_out_may_match_nobody = true"
        )
    if unknown:
        first = "; ".join(unknown[:_SHOWN])
        why = "check how the IDs are written"
        log.warning("opt-outs without a record", lines=len(unknown), of=num_listed, first=first, why=why)
