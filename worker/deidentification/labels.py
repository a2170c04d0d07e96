"""What the labels of a token classifier mean, whatever its author has called them. All of it is pure."""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from raflora.worker.deidentification.findings import Kind

_PREFIX = re.compile(r"[BIESLU][-_]")
_OUTSIDE = frozenset({"o", "0", "label_0", "none", "outside", "non_pii", "not_pii", "no_pii"})
# The first entry that fits decides. None: what the label marks identifies nobody directly, and stays.
_MEANINGS: Sequence[tuple[str, Kind | None]] = (
    ("e_?mail", Kind.EMAIL),
    ("phone|fax|mobile|^tel|contact", Kind.PHONE),
    ("user|login|password|secret|url|api|(^|_)(ip|mac|pass)(v[46]|_|address|$)", Kind.LOGIN),
    ("birth|dob|bod$|date", Kind.DATE),
    ("street|address|zip|post_?(al|code)|building|house", Kind.ADDRESS),
    (
        "org|compan|hosp|misc|loc|gpe|city|state|countr|county|(^|_)age|time|gender|sex|job|profess|occup|title|prefix|"
        "amount|money|currency|percent|quantity|cardinal|ordinal|norp|language|event|product|work_of|^law$|^fac|race|"
        "relig|politic|educat|employment|blood|disease|drug|chemical|medication|symptom|diagnos",
        None,
    ),
    ("account|num|card|iban|ssn|mrn|licen|passport|record|(^|_)pin|id$", Kind.NUMBER),
    ("name|(^|_)per|patient|doctor|staff|hcw", Kind.NAME),
)


@dataclass(frozen=True, slots=True)
class Prediction:
    """A token that a classifier may take for a part of an identifier."""

    start: int
    end: int
    label: str  # the most probable one, without B- or I-
    score: float  # the probability of all labels that are replaced


def entity_of(label: str) -> str:
    """Return a label without its position in the entity, or "" for the label of all other words."""
    return "" if label.lower() in _OUTSIDE else label[2:] if _PREFIX.match(label) else label


def kind_of_label(entity: str) -> Kind | None:
    """Return the kind that an entity is replaced as, or None if it stays. An unknown one is replaced like a name."""
    name = re.sub(r"[-. ]", "_", entity.lower())
    return next((kind for pattern, kind in _MEANINGS if re.search(pattern, name)), Kind.NAME) if entity else None
