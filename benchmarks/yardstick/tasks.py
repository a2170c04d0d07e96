"""The yardstick's tasks, and the draw of their records for the sites. Every answer is right or wrong as a whole."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import Any

from benchmarks import invented_facts, testbed
from benchmarks.real_sources import Record

TUNING_SEED = 100  # from here on, a seed is scored on validation records, and never on a task's test records
FACTS = "facts"
_SHARES = (0.3, 0.23, 0.17, 0.13, 0.1, 0.07)  # of the records, by topic
_SCORED = 600
_WORDINGS = 3  # of each invented fact
_RECORDS_PER_FACT = 10  # of a task; files of facts are small, and need many passes


@dataclass(frozen=True)
class Draw:
    """What the sites hold, and the records on which their models are scored. Both are by site."""

    held: Mapping[str, Sequence[Record]]
    scored: Mapping[str, Sequence[Record]]


def draw(task: str, data: Path, *, num_records: int, num_sites: int, seed: int) -> Draw:
    """Divide six topics evenly among the sites. The pooled records are the same for any number of sites."""
    if task == FACTS:
        train, _, test = invented_facts.price_lists(seed, num_records // _RECORDS_PER_FACT, _WORDINGS)
        return Draw(_by_site(_by_topic(train), num_sites), _by_site(_by_topic(test), num_sites))
    random = Random(f"{task} {seed}")  # noqa: S311
    pools, tests = (_by_topic(_short(_READERS[task](data / task, split))) for split in ("train", "test"))
    held = []
    scored = []
    for pool, test, share in zip(pools, tests, _SHARES, strict=True):
        random.shuffle(pool)
        random.shuffle(test)
        count = round(share * num_records)
        held.append(pool[:count])
        scored.append((pool[count:] if seed >= TUNING_SEED else test)[: _SCORED // len(_SHARES)])
    return Draw(_by_site(held, num_sites), _by_site(scored, num_sites))


def _multidogo(folder: Path, split: str) -> list[Record]:
    return [Record(row["site"], row["request"], _listed(json.loads(row["json"]))) for row in _rows(folder, split)]


def _snips(folder: Path, split: str) -> list[Record]:
    rows = (row for row in _rows(folder, split) if row["intent"] != "SearchCreativeWork")  # one of seven intents
    return [Record(row["intent"], row["text"], _listed(row["slots"])) for row in rows]


def _clinc150(folder: Path, split: str) -> list[Record]:
    domains = list(json.loads((folder / "domains.json").read_text()).items())[: len(_SHARES)]
    topics = {intent: domain for domain, intents in domains for intent in intents}
    named = _with_label_names(folder, split)
    return [Record(topics[name], text, name.replace("_", " ")) for text, name in named if name in topics]


def _banking77(folder: Path, split: str) -> list[Record]:
    """It has no origins, so all sites are alike."""
    named = enumerate(_with_label_names(folder, split))
    return [Record(str(number % len(_SHARES)), text, name.replace("_", " ")) for number, (text, name) in named]


_READERS: Mapping[str, Callable[[Path, str], list[Record]]] = {
    "multidogo": _multidogo,
    "snips": _snips,
    "clinc150": _clinc150,
    "banking77": _banking77,
}
TASKS = (*_READERS, FACTS)


def _listed(fields: Mapping[str, str]) -> str:
    """Write them with half of the tokens of JSON."""
    return ";".join(f" {name.replace('_', ' ')}: {value}" for name, value in fields.items())


def _with_label_names(folder: Path, split: str) -> list[tuple[str, str]]:
    names = json.loads((folder / "labels.json").read_text())
    return [(row["text"], names[row["label"]]) for row in _rows(folder, split)]


def _rows(folder: Path, split: str) -> list[Any]:
    with (folder / f"{split}.jsonl").open(encoding="utf-8") as file:
        return list(map(json.loads, file))


def _short(records: Sequence[Record]) -> list[Record]:
    pairs = testbed.pairs_of(records)
    return [record for record, pair in zip(records, pairs, strict=True) if testbed.is_short(pair)]


def _by_topic(records: Sequence[Record]) -> list[list[Record]]:
    return [[each for each in records if each.site == topic] for topic in sorted({each.site for each in records})]


def _by_site(topics: Sequence[Sequence[Record]], num_sites: int) -> dict[str, list[Record]]:
    sites: dict[str, list[Record]] = {}
    sites_per_topic = max(1, num_sites // len(topics))
    for number, records in enumerate(topics):
        for share in range(sites_per_topic):
            name = f"site{number * num_sites // len(topics) + share}"
            sites.setdefault(name, []).extend(replace(each, site=name) for each in records[share::sites_per_topic])
    for name, records in sites.items():
        Random(name).shuffle(records)  # noqa: S311
    return sites
