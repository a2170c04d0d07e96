"""MultiDoGO as prompts and responses of its real sites, for the testbed (testbed.py)."""

import json
from dataclasses import dataclass
from pathlib import Path

_VALIDATION = 1000  # of MultiDoGO's training records


@dataclass(frozen=True)
class Record:
    """One record of a site."""

    site: str
    prompt: str
    response: str


Splits = tuple[list[Record], list[Record], list[Record]]  # training, validation and test, each shuffled


def multidogo(data: Path) -> Splits:
    """Return customers' requests in six industries, with their intents and slots as JSON."""

    def read(name: str) -> list[Record]:
        rows = map(json.loads, (data / "multidogo" / name).read_text().splitlines())
        return [Record(row["site"], row["request"], row["json"]) for row in rows]

    train = read("train.jsonl")
    return train[_VALIDATION:], train[:_VALIDATION], read("test.jsonl")
