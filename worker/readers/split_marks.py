"""What a file's name, a partition or a cell says about the split of its records. All of it is pure.

A name is a sequence of words. It marks a split if it says nothing else, as "testset_v2" does, or if only that word
tells it from a name beside it, as with "notes_test" and "notes". Otherwise the word may be a topic.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.reading import kind_of

TRAIN = "train"
VALIDATION = "validation"
TEST = "test"
DOUBTFUL = "?"
_SPLIT_WORDS = {
    **dict.fromkeys(("train", "training", "trainings", "trainval", "trn", "训练"), TRAIN),
    **dict.fromkeys(("validation", "validate", "valid", "val", "dev", "development", "验证"), VALIDATION),
    **dict.fromkeys(("test", "tests", "testing", "tst", "testa", "testb", "devtest", "测试"), TEST),
    **dict.fromkeys(("eval", "evals", "evaluation", "holdout", "heldout", "unseen"), TEST),
}
_SET_WORDS = ("set", "sets", "data", "dataset", "daten", "split", "docs", "cases", "samples", "examples", "集")
_FILLERS = frozenset({*_SET_WORDS, "of", "part", "shard", "chunk", "fold", "v", "final", "snappy"})
_WORD = re.compile(r"h[eo]ld[-_ ]out|[^\W\d_]+")
_CAMEL_CASE = re.compile(r"(?<=[a-z])(?=[A-Z])")
_COMPOUND = re.compile(rf"\b({'|'.join(_SPLIT_WORDS)})({'|'.join(_SET_WORDS)})\b")
_NEVER_A_TOPIC = re.compile(r"\b(h[eo]ldout|(test|eval|val|validation|dev) (set|split))\b")
_ALWAYS_A_TOPIC = re.compile(r"\b((blood|lab|urine|stress|drug) tests?|test (results?|tubes?))\b")
_SPLIT_KEYS = frozenset({"set", "subset", "dataset", "partition", "fold", "usage"})
_TRUTH = {
    **dict.fromkeys(("1", "1.0", "true", "t", "yes", "y"), True),
    **dict.fromkeys(("0", "0.0", "false", "f", "no", "n"), False),
}
_CACHED = 4096


@dataclass(frozen=True)
class Mark:
    """What one name says."""

    split: str  # empty if no word names one
    topic: frozenset[str]  # the other words
    is_certain: bool = False  # whatever the names beside it are


@lru_cache(_CACHED)
def mark_of(name: str) -> Mark:
    """Return the mark of a folder's name, a file's stem or a cell."""
    key, _, value = name.rpartition("=")
    if key and (split := split_in_cell(key, value)):
        return Mark(split, frozenset(), is_certain=True)
    if words_of(key) == ("split",):
        return Mark(DOUBTFUL, frozenset(), is_certain=True)
    words = words_of(name)
    phrase = " ".join(words)
    splits = [_SPLIT_WORDS[word] for word in _ALWAYS_A_TOPIC.sub("", phrase).split() if word in _SPLIT_WORDS]
    topic = frozenset(words).difference(_SPLIT_WORDS, _FILLERS)
    if TRAIN in splits and splits[-1] != TEST:  # "train_val" holds both
        return Mark(TRAIN, topic, is_certain=not topic)
    if not splits:
        return Mark("", topic)
    return Mark(
        splits[-1], topic, is_certain=TRAIN not in splits and (not topic or bool(_NEVER_A_TOPIC.search(phrase)))
    )


@lru_cache(_CACHED)
def words_of(name: str) -> tuple[str, ...]:
    """Return a name's words in lower case. "TestSet", "test-set" and "testset" have the same."""
    words = (re.sub("[-_ ]", "", word) for word in _WORD.findall(normalize_name(_CAMEL_CASE.sub(" ", name))))
    return tuple(_COMPOUND.sub(r"\1 \2", " ".join(words)).split())


@lru_cache(_CACHED)
def is_split_key(name: str) -> bool:
    """Return whether a column or a partition key has a usual name for the split."""
    words = {*words_of(name)} - {"data", "name", "type", "ml", "train", "val", "test"}
    return words in ({"split"}, {"dataset", "split"}) or (len(words) == 1 and words <= _SPLIT_KEYS)


@lru_cache(_CACHED)
def flagged_split(name: str) -> str:
    """Return the split that a key such as `is_test` flags, or "". `is_valid` and `test` often mean something else."""
    match [word for word in words_of(name) if word not in _SET_WORDS]:
        case ["is" | "in", word] if word != "valid":
            return _SPLIT_WORDS.get(word, "")
        case ["holdout" | "heldout"]:
            return TEST
    return ""


def split_in_cell(key: str, value: str) -> str:
    """Return the split that a value marks under a key with a usual name, or ""."""
    if (flagged := flagged_split(key)) and (is_set := _TRUTH.get(value.lower())) is not None:
        return flagged if is_set else TEST if flagged == TRAIN else TRAIN
    if not is_split_key(key):
        return ""
    mark = mark_of(value)
    may_be_topic = not mark.is_certain and {"split", "usage"}.isdisjoint(words_of(key))
    return "" if may_be_topic else mark.split


def is_unclear_flag(key: str, values: set[str]) -> bool:
    """Return whether a column may flag a split, but its name or its values leave that open."""
    truths = {_TRUTH.get(value.lower()) for value in values}
    if flagged_split(key):
        return None in truths
    return mark_of(" ".join(words_of(key)).removeprefix("is ")).is_certain and truths == {True, False}


def split_in_path(path: str) -> str:
    """Return the split that the outermost marked folder of a path in a cell names, or ""."""
    marks = map(mark_of, re.split(r"[/\\]", path)[:-1])
    return next((mark.split for mark in marks if mark.is_certain), "")


def marked_splits(files: Sequence[Path], *, are_documents: bool) -> list[str]:
    """Return for each relative path its split, DOUBTFUL, or "" if no name in it has a mark."""
    paths = [(*file.parts[:-1], _stem_of(file)) for file in files]
    siblings = defaultdict[tuple[str, ...], set[str]](set)
    for names in paths:
        for depth, name in enumerate(names):
            siblings[names[:depth]].add(name)
    folders = {file.parts[:depth] for file in files for depth in range(len(file.parts))}
    splits = {}
    for folder, own in siblings.items():
        titles = {name for name in own if are_documents and (*folder, name) not in folders}
        splits[folder] = dict(_splits_among(own, titles, are_documents=are_documents))
    marks = [[splits[names[:depth]][name] for depth, name in enumerate(names)] for names in paths]
    while marks and all(own and own[0] == marks[0][0] for own in marks):  # a mark that all share separates nothing
        marks = [own[1:] for own in marks]
    return [next((split for split in (TEST, VALIDATION, TRAIN, DOUBTFUL) if split in own), "") for own in marks]


def _stem_of(file: Path) -> str:
    return file.name[: file.name.lower().rfind(kind_of(file))]


def _splits_among(names: set[str], titles: set[str], *, are_documents: bool) -> Iterator[tuple[str, str]]:
    """Yield the entries of one folder with their splits. Documents are usually named and filed by topic."""
    marks = {name: mark_of(name) for name in names}
    trained = {
        mark.topic for name, mark in marks.items() if mark.split == TRAIN and _may_name_split(name, are_documents)
    }
    unmarked = {
        mark.topic
        for name, mark in marks.items()
        if not mark.split and name not in titles and (mark.topic or not are_documents)
    }
    for name, mark in marks.items():
        is_certain = mark.is_certain and _may_name_split(name, are_documents)
        if mark.split in ("", TRAIN):
            yield name, mark.split if is_certain else ""
        elif mark.topic in trained or mark.topic in unmarked or (is_certain and name not in titles):
            yield name, mark.split
        else:
            is_topic = not is_certain if name in titles else are_documents and not mark.is_certain
            yield name, "" if is_topic else DOUBTFUL


def _may_name_split(name: str, is_document: bool) -> bool:
    """Return whether a name can mark a split. A handbook has chapters on training, testing and development."""
    words = words_of(name)
    topics = {"training", "trainings", "testing", "tests", "dev", "development", "evaluation", "validation"}
    return not is_document or "=" in name or topics.isdisjoint(words) or words[-1] in ("set", "data", "split")
