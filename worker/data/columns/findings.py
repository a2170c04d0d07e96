"""A finding of the review of a site's records, and the setting that dismisses it."""

from dataclasses import dataclass
from typing import Any

from raflora.worker.data.columns.checks import Table, setting
from raflora.worker.readers.names import normalize_name

_MAX_SHOWN = 80  # characters of a sample


@dataclass(frozen=True)
class Finding:
    """Something that does not reach the model as its owner may expect."""

    problem: str
    advice: str
    is_blocking: bool = False  # the model would lack input or learn a placeholder
    sample: str = ""  # from a record, so it is for the screen and never for a log
    is_content: bool = False  # a column of text or media, which shows in the first records and without any answers

    def __str__(self) -> str:
        return f"{self.problem}{self.sample and f', such as {self.sample}'}; {self.advice}"


def is_ignored(table: Table, name: str) -> bool:
    """Return whether `data.ignore_columns` has the field, or the object that holds it."""
    return any(
        f"{normalize_name(name)}.".startswith(f"{normalize_name(each)}.") for each in table.config.ignore_columns
    )


def to_ignore(table: Table, *names: str) -> str:
    """Return the advice for a site that does not need these fields."""
    flag = setting("ignore_columns", [*table.config.ignore_columns, *names])
    return f"to train without {'them' if names[1:] else 'it'}: {flag}"


def sample_of(cell: Any) -> str:
    """Return the start of a cell on one line, with its closing quote or bracket."""
    text = repr(cell)
    return text if len(text) <= _MAX_SHOWN else f"{text[:_MAX_SHOWN]}...{text[-1]}"
