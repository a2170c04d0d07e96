"""The quick search of `raflora doctor` and joining: the patterns alone, in the columns that are trained on."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from raflora.worker.deidentification.document import plain_text
from raflora.worker.deidentification.findings import Kind, united
from raflora.worker.deidentification.patterns import pattern_findings
from raflora.worker.deidentification.record_texts import texts_in
from raflora.worker.readers.rows import Row

_ENOUGH = 500  # records with identifiers, after which the answer is clear


@dataclass(frozen=True)
class Survey:
    """The identifiers that the patterns have found."""

    num_searched: int  # records
    num_found: int  # records with an identifier
    first: str  # the place of the first one
    by_kind: Mapping[Kind, int]


def survey_of(rows: Sequence[Row], columns: Collection[str]) -> Survey:
    """Search the records in order, until there is no doubt."""
    by_kind = Counter[Kind]()
    places: list[str] = []
    num_searched = 0
    for row in rows:
        num_searched += 1
        texts = texts_in({name: cell for name, cell in row.values.items() if name in columns})
        if found := united(pattern_findings(plain_text("\n".join(text.value for text in texts)))):
            by_kind.update(finding.kind for finding in found)
            places.append(row.where)
            if len(places) == _ENOUGH:
                break
    return Survey(num_searched, len(places), places[0] if places else "", dict(by_kind.most_common()))
