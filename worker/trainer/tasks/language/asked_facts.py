"""The examples by which a site's facts are asked: a record up to a fact, with only the fact's tokens as targets."""

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from typing import Any

from raflora.worker.data.facts import Dialogue, Statement, facts_in
from raflora.worker.data.loading import Example
from raflora.worker.data.references import AskedFact, Probe
from raflora.worker.trainer.tasks.task import IGNORE_INDEX
from raflora.worker.trainer.tasks.withheld import TokenTexts

MAX_PROBES = 300  # of a site; each evaluation reads so many examples
_PROBES_PER_FACT = 3


def asked_facts(
    records: Sequence[Dialogue], examples_of: Callable[[int], Sequence[Example]], tokenizer: Any
) -> tuple[AskedFact, ...]:
    """Return the first facts of these records. One that is cut off or is no target cannot be asked."""

    @cache
    def decoded(record: int) -> list[tuple[Example, TokenTexts]]:
        return [(each, TokenTexts(tokenizer, each["input_ids"])) for each in examples_of(record)]

    found = []
    room = MAX_PROBES
    for statements in facts_in(records):
        located = (_probes_of(each, decoded(each.record)) for each in statements[:_PROBES_PER_FACT])
        if probes := tuple(filter(None, (next(each, None) for each in located))):
            found.append(AskedFact(records[statements[0].record].where, statements[0].sentence, probes))
            if (room := room - len(probes)) < _PROBES_PER_FACT:
                break
    return tuple(found)


def example_of(probe: Probe) -> Example:
    """Return the example that the model gets wholly right if it knows the fact."""
    labels = [token if place in probe.targets else IGNORE_INDEX for place, token in enumerate(probe.tokens)]
    return {"input_ids": list(probe.tokens), "labels": labels}


def _probes_of(statement: Statement, examples: Sequence[tuple[Example, TokenTexts]]) -> Iterator[Probe]:
    for example, texts in examples:
        if (at := texts.text.rfind(statement.sentence)) >= 0:
            places = {place for start, end in statement.spans for place in texts.tokens_between(at + start, at + end)}
            if all(place and example["labels"][place] != IGNORE_INDEX for place in places):
                yield Probe(tuple(example["input_ids"][: max(places) + 1]), tuple(sorted(places)))
