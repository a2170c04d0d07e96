"""A prepared example as text again, with the way back from characters to tokens.

The examples are read instead of the records, because they hold the texts exactly as the model reads them.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from itertools import accumulate, groupby, pairwise
from typing import Any

from raflora.common.tasks import Target as TaskTarget
from raflora.common.tasks import task_spec
from raflora.worker.data.loading import Example
from raflora.worker.deidentification.targets import Part, Target
from raflora.worker.trainer.tasks.preferences import chosen_in
from raflora.worker.trainer.tasks.task import IGNORE_INDEX
from raflora.worker.trainer.tasks.withheld import TokenTexts


@dataclass(frozen=True)
class ExampleText:
    """An example in parts. Special tokens are parts without text, and an encoder's input is the first part."""

    parts: Sequence[Part]
    tokens: Sequence[Sequence[int]]  # of each part

    @property
    def digest(self) -> bytes:
        """What the copies of an example share."""
        return blake2b(repr(self.tokens).encode(), digest_size=16).digest()

    def tokens_before(self, part: int) -> list[int]:
        """Return the tokens of the earlier parts."""
        return [token for own in self.tokens[:part] for token in own]

    def text_before(self, part: int) -> str:
        """Return the text of the earlier parts."""
        return "".join(each.text for each in self.parts[:part])

    def answer_start(self, part: int) -> int:
        """Return the first part of the answer to which a trained part belongs."""
        return max((n + 1 for n in range(part) if not self.parts[n].is_trained), default=0)


class ExampleReader:
    """The conversions between a task's examples and their texts."""

    def __init__(self, tokenizer: Any, task: str) -> None:
        self.tokenizer = tokenizer
        self._spec = task_spec(task)
        self.has_encoder = self._spec.is_encoder_decoder
        added = tokenizer.added_tokens_decoder
        self._special = {*tokenizer.all_special_ids, *(token for token in added if added[token].special)}

    def texts_in(self, example: Example) -> list[ExampleText]:
        """Return an example's text, or several if it is packed. Of a preference pair, that is the chosen one."""
        example = chosen_in(example) if self._spec.target is TaskTarget.PREFERENCE else example
        ids = list(example.get("input_ids", ()))
        labels = list(example["labels"])
        if self._spec.is_encoder_decoder:
            labels = [token for token in labels if token != IGNORE_INDEX]
            answer = self._text_of(labels, labels)
            return [ExampleText([Part(self._decoded(ids), is_trained=False), *answer.parts], [ids, *answer.tokens])]
        ends = accumulate(example.get("seq_lengths", [len(ids)]), initial=0)
        return [self._text_of(ids[start:end], labels[start:end]) for start, end in pairwise(ends)]

    def rewritten(self, text: ExampleText, change: Callable[[Part], str]) -> ExampleText:
        """Return the example with each part's text changed."""
        parts = []
        tokens = []
        for number, (part, own) in enumerate(zip(text.parts, text.tokens, strict=True)):
            is_input = self._spec.is_encoder_decoder and not number
            new = change(part)
            ids = own if new == part.text else self.tokenizer(new, add_special_tokens=is_input)["input_ids"]
            parts.append(Part(self._decoded(ids), part.is_trained))
            tokens.append(ids)
        return ExampleText(parts, tokens)

    def places_of(self, text: ExampleText, target: Target) -> range:
        """Return the indices of a target's tokens among all of the example's."""
        own = TokenTexts(self.tokenizer, text.tokens[target.part]).tokens_between(target.start, target.end)
        before = len(text.tokens_before(target.part))
        return range(before + own.start, before + own.stop)

    def _text_of(self, ids: Sequence[int], labels: Sequence[int]) -> ExampleText:
        pairs = zip(ids, labels, strict=True)
        parts = []
        tokens = []
        for (is_trained, _), run in groupby(pairs, lambda pair: (pair[1] != IGNORE_INDEX, pair[0] in self._special)):
            tokens.append([token for token, _ in run])
            parts.append(Part(self._decoded(tokens[-1]), is_trained))
        return ExampleText(parts, tokens)

    def _decoded(self, ids: Sequence[int]) -> str:
        plain = [token for token in ids if token not in self._special]
        return str(self.tokenizer.decode(plain, clean_up_tokenization_spaces=False))
