"""Backward compatibility for sites whose records use class indices although the class names are other numbers.

With the labels 3 and 7, the values 0 and 1 are read as indices only at a site that has already sent results. This
module does not import torch.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

from raflora.worker.data.records.labels import Labels
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state import egress


def read_with_legacy_labels[Read](
    read: Callable[[Sequence[str]], Read], labels: Sequence[str], state_dir: Path
) -> tuple[Read, str]:
    """Call `read` with the label names, and fall back to class indices if this site has always used them.

    Returns the result and a message that explains the indices, which is empty if the names were used. If the fallback
    does not apply or fails, raises the DataError from reading with the names.
    """
    try:
        return read(labels), ""
    except DataError as original_error:
        numbers = tuple(map(str, range(len(labels))))
        if not _could_mean_nothing_else(numbers, labels) or not egress.has_sent_results(state_dir):
            raise
        try:
            found = read(numbers)
        except DataError:
            raise original_error from None
    mapping = ", ".join(f"{number} is {label}" for number, label in zip(numbers[:5], labels, strict=False))
    return found, (
        f"the records hold class indices ({mapping}), as when this site took part before; use the class names if that "
        "is not what they mean"
    )


def _could_mean_nothing_else(numbers: Sequence[str], labels: Sequence[str]) -> bool:
    classes = Labels(labels)
    return (
        bool(labels) and all(map(_is_number, labels)) and all(classes.number_of(number) is None for number in numbers)
    )


def _is_number(label: str) -> bool:
    try:
        float(label)
    except ValueError:
        return False
    return True
