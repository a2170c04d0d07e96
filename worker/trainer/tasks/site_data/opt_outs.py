"""The persons who opted out. They leave after the split is made, so that nobody else changes sides."""

import re
from collections.abc import Sequence

import structlog

from raflora.common.text.text_files import NoText, read_text
from raflora.worker.config import DataConfig
from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.tasks.site_data.groups import groups_of

log = structlog.get_logger()


def without_opt_outs(train: Sequence[Row], test: Sequence[Row], config: DataConfig) -> tuple[list[Row], list[Row], str]:
    """Return both splits without these persons, and their count in words. Raises DataError."""
    if config.opt_out is None:
        return list(train), list(test), ""
    if not config.has_groups:
        raise DataError("data.opt_out lists persons, so it needs data.group_column or data.group_by")
    try:
        lines = read_text(config.opt_out.expanduser()).splitlines()
    except (OSError, NoText) as error:
        raise DataError(f"data.opt_out: {config.opt_out}: {getattr(error, 'strerror', error)}") from None
    cells = [[_key(cell) for cell in re.split("[,;\t]", line)] for line in lines]
    header = cells[0] if cells and config.group_column and _key(config.group_column) in cells[0] else []
    place = header.index(_key(config.group_column or "")) if header else 0
    # An ID may hold a separator itself, so both the line and its cell count.
    entries = list(zip(lines, cells, strict=True))[bool(header) :]
    listed = {frozenset([_key(line), *own[place : place + 1]]) - {""} for line, own in entries if any(own)}
    wanted = frozenset[str]().union(*listed)
    keys = [[_key(group or "") for group in groups_of(rows, config)] for rows in (train, test)]
    kept, tested = (
        [row for row, key in zip(rows, own, strict=True) if key not in wanted]
        for rows, own in zip((train, test), keys, strict=True)
    )
    if train and not kept:
        raise DataError(f"data.opt_out: {config.opt_out} lists everybody in the training split")
    found = wanted.intersection([*keys[0], *keys[1]])
    num_records = len(train) + len(test) - len(kept) - len(tested)
    unknown = sum(found.isdisjoint(forms) for forms in listed)
    if unknown:
        log.warning("opt-outs without a record", lines=unknown, of=len(listed), why="check how the IDs are written")
    return (
        kept,
        tested,
        f"persons who opted out: {len(found)}, with {num_records} records; listed but not found: {unknown}",
    )


def _key(name: str) -> str:
    """Return an ID as it is compared. A spreadsheet may have quoted it or dropped its leading zeros."""
    plain = normalize_name(name.strip().strip('"'))
    return plain.lstrip("0") or plain[:1] if plain.isdigit() else plain
