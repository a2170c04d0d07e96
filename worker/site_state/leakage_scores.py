"""The trainer's measurements for a leakage test, and the attacks' scores that follow. They stay at the site."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from pydantic import TypeAdapter

from raflora.common.reports.leakage import ATTACKS, Numbers, Verbatim, counts_by_score


@dataclass(frozen=True)
class Measured:
    """What the model does with one record."""

    where: str  # the file and the row
    person: int  # shared by the records of one person, and by the copies of a text
    confidence: float  # the log-odds of the right answer, or the negative loss
    base_confidence: float  # the same without the LoRA layers
    is_verbatim: bool = False
    is_base_verbatim: bool = False
    rare_passage: str = ""  # as in Verbatim.rare
    has_person: bool = True  # False: a text in which no person was found


@dataclass(frozen=True)
class Measurements:
    """The measurements of both splits."""

    train: tuple[Measured, ...]
    test: tuple[Measured, ...]
    has_persons: bool
    has_texts: bool  # whether verbatim passages were looked for
    num_missing: int = 0  # as in Recitation

    def counts(self, *, by_person: bool = True) -> dict[str, Numbers]:
        """Return each attack's counts by score. A person has the mean score of their records."""
        units = [_persons(split) if by_person else [[each] for each in split] for split in (self.train, self.test)]
        return {
            attack: counts_by_score(*(np.array([score_of(unit, attack) for unit in split]) for split in units))
            for attack in ATTACKS
        }

    @property
    def independent(self) -> tuple[float, float]:
        """How many independent records each split amounts to at least, however alike a person's records are."""
        train, test = (
            len(split) ** 2 / sum(len(unit) ** 2 for unit in _persons(split)) for split in (self.train, self.test)
        )
        return train, test

    @property
    def verbatim(self) -> tuple[Verbatim, Verbatim] | None:
        """The persons with a verbatim passage, by split."""
        return (_verbatim(self.train), _verbatim(self.test)) if self.has_texts else None


MEASUREMENTS = TypeAdapter(Measurements)


def take_measurements(path: Path) -> Measurements:
    """Read the trainer's file and delete it."""
    found = MEASUREMENTS.validate_json(path.read_bytes())
    path.unlink()
    return found


def score_of(records: Sequence[Measured], attack: str) -> float:
    """Return an attack's mean score for these records."""
    return sum(each.confidence - (attack == "calibrated") * each.base_confidence for each in records) / len(records)


def _persons(split: Sequence[Measured]) -> list[list[Measured]]:
    found = defaultdict[int, list[Measured]](list)
    for record in split:
        found[record.person].append(record)
    return list(found.values())


def _verbatim(split: Sequence[Measured]) -> Verbatim:
    flags = [
        [(one.is_verbatim, one.is_base_verbatim, bool(one.rare_passage)) for one in own] for own in _persons(split)
    ]
    return Verbatim(len(flags), *np.sum([np.any(own, axis=0) for own in flags], axis=0).tolist())
