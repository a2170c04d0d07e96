"""The loss mask for replaced identifiers. An invented value is a target only where it is copied from earlier text.

Anywhere else, the model would learn it as a fact. A text that may follow from a replaced value is no target either.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate
from typing import Any

from raflora.worker.deidentification.dates import dates_in
from raflora.worker.deidentification.findings import Kind
from raflora.worker.deidentification.values import DEPENDENT, Earlier, Value, alone, occurrences_in, phrases_of
from raflora.worker.readers.rows import Row
from raflora.worker.trainer.tasks.task import IGNORE_INDEX

_LONGEST_CHARACTER = 4  # tokens of one byte each


def without_withheld(
    row: Row, tokenizer: Any, ids: Sequence[int], labels: Sequence[int], given: Sequence[int] = ()
) -> list[int]:
    """Return the labels of `ids` without those of the record's uncopied values. `given` is an encoder's input."""
    masked = list(labels)
    if not row.withheld:
        return masked
    values = phrases_of(Value(text, Kind(kind)) for text, kind in row.withheld if kind != DEPENDENT)
    earlier = Earlier.of(value for _, _, value in occurrences_in(tokenizer.decode(given), values))
    texts = TokenTexts(tokenizer, ids)
    spans = list(_dependent_spans(texts.text, [text for text, kind in row.withheld if kind == DEPENDENT]))
    for start, end, value in occurrences_in(texts.text, values):
        spans += [] if earlier.holds(value) else [(start, end)]
        earlier.add(value)
    for place in (place for span in spans for place in texts.tokens_between(*span)):
        masked[place] = IGNORE_INDEX
    return masked


class TokenTexts:
    """The text of some tokens, with the way back from characters to tokens."""

    def __init__(self, tokenizer: Any, ids: Sequence[int]) -> None:
        pieces = list(_pieces(partial(tokenizer.decode, clean_up_tokenization_spaces=False), ids))
        self.text = "".join(pieces)
        self._ends = list(accumulate(map(len, pieces), initial=0))

    def tokens_between(self, start: int, end: int) -> range:
        """Return the indices of the tokens that write these characters."""
        before = self._ends[bisect_right(self._ends, start) - 1]
        return range(bisect_left(self._ends, before), bisect_left(self._ends, end))


def _dependent_spans(text: str, doubted: Sequence[str]) -> Iterator[tuple[int, int]]:
    """Yield the places of these texts, unless one is only a part of a date, which is judged as a whole."""
    dates = [each.span() for each in dates_in(text)] if doubted else []
    for start, end in (found.span() for each in doubted for found in alone(each).finditer(text)):
        if not any(first <= start and end <= last and last - first > end - start for first, last in dates):
            yield start, end


def _pieces(decode: Callable[[Sequence[int]], str], ids: Sequence[int]) -> Iterator[str]:
    """Yield the text that each token adds. A character of several tokens belongs to the last of them."""
    start = 0
    done = 0
    before = ""  # the text of ids[start:done], without which a token may lose its leading space
    for end in range(1, len(ids) + 1):
        text = decode(ids[start:end])
        if text.endswith("\ufffd") and end - done < _LONGEST_CHARACTER:
            yield ""
            continue
        yield text[len(before) :]
        start = done
        done = end
        before = decode(ids[start:done])
