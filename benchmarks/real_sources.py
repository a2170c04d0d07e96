"""MultiDoGO and E2E as prompts and responses of their real sites, for the testbed (testbed.py)."""

import json
import re
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

_VALUE = re.compile(r"\[([^]]*)\]")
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


def e2e(data: Path) -> Splits:
    """Return facts on restaurants of eight cuisines, with descriptions. To save time, a prompt has only the values.

    The published held-out sets lack most cuisines, so all splits come from the training set, with distinct prompts.
    """
    rows = map(json.loads, (data / "e2e" / "train.jsonl").read_text().splitlines())
    splits: Splits = [], [], []
    for row in rows:
        record = Record(row["site"].lower().replace(" ", "-"), ", ".join(_VALUE.findall(row["facts"])), row["text"])
        tenth = zlib.crc32(record.prompt.encode()) % 10
        splits[tenth if tenth < len(splits) else 0].append(record)
    return splits


SOURCES: Mapping[str, Callable[[Path], Splits]] = {"multidogo": multidogo, "e2e": e2e}
