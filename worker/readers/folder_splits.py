"""The splits of a dataset folder: as a saved dataset or a dataset card declares them, or else by the files' names.

The Hub's conventions for names apply at every site. split_marks.py finds the held-out files that these miss.
"""

import glob
import json
import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

from raflora.worker.readers.documents import DOCUMENT_KINDS
from raflora.worker.readers.reading import kind_of
from raflora.worker.readers.rows import DataError
from raflora.worker.readers.split_marks import DOUBTFUL, TEST, TRAIN, marked_splits, words_of

_SPLITS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("validation", "valid", "val", "dev"), "validation"),
    **dict.fromkeys(("test", "testing", "eval", "evaluation"), "test"),
}
ALL_SPLITS = "all"
_SHARD = re.compile(r"data/(\w+)-[0-9]{5}-of-[0-9]{5}[^/]*")
_BETWEEN_WORDS = re.compile(r"[-._ 0-9/]+")
_FILLERS = frozenset({"", "data", "dataset", "of", "part", "set", "shard", "split"})  # words that name no topic
_FRONT_MATTER = re.compile(r"\s*---\n(.*?)\n---", re.DOTALL)


def declared_files(root: Path, subset: str | None, split: str) -> list[Path] | None:
    """Return the split's files if the folder declares them. Raises DataError, or OSError if one is missing."""
    try:
        if (root / "dataset_dict.json").is_file():
            names = json.loads((root / "dataset_dict.json").read_bytes())["splits"]
            _check_split(root, split, [ALL_SPLITS, *names])
            return [file for name in names if split in (name, ALL_SPLITS) for file in _saved_files(root / name)]
        if (root / "state.json").is_file() and (root / "dataset_info.json").is_file():
            return _saved_files(root)
        return _files_in_card(root, subset, split)
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise DataError(
            f"{root}: the dataset's list of files is damaged ({error!r:.100}); save it again, or give its parts as a "
            f"pattern, such as '{root}/**/*.parquet'"
        ) from None


def splits_by_name(files: Sequence[Path], *, has_topics: bool, reads_marks: bool) -> list[str]:
    """Return for each relative path its split, DOUBTFUL, or "" if it has none. The flags are those of SplitRule."""
    names = _split_names(files, has_topics=has_topics)
    if not reads_marks:
        return names
    are_documents = kind_of(files[0]) in DOCUMENT_KINDS
    marks = marked_splits(files, are_documents=are_documents)
    may_be_topics = {TRAIN, TEST, ""} <= {*names} and all(TRAIN not in words_of(str(file)) for file in files)
    if not any(marks) and (are_documents or may_be_topics):
        return marks  # only topics, such as "strength-training" beside "blood-test"
    if are_documents and not (all(names) or (TRAIN in names and TRAIN in marks)):
        return ["" if mark == TRAIN else mark for mark in marks]  # no document is left out for the lack of a mark
    pairs = zip(names, marks, strict=True)
    return [mark if not name or (name == TRAIN and mark not in ("", DOUBTFUL)) else name for name, mark in pairs]


def files_of_split(root: Path, files: Sequence[Path], names: Sequence[str], split: str) -> list[Path]:
    """Return the files whose entry in `names` is the split, or else those that have none. Raises DataError."""
    if split == ALL_SPLITS:
        return list(files)
    if split not in (*names, *_SPLITS) and (root / split).is_dir():
        return [file for file in files if file.is_relative_to(root / split)]
    if split not in _SPLITS and (own := [file for file in files if f"split={split}" in file.relative_to(root).parts]):
        return own
    wanted = split if split in names else _SPLITS.get(split, split)
    if wanted not in names and wanted in _SPLITS and "" in names and "train" not in names:
        wanted = ""
    _check_split(root, wanted, names)
    return [file for file, name in zip(files, names, strict=True) if name == wanted]


def _saved_files(folder: Path) -> list[Path]:
    files = [folder / each["filename"] for each in json.loads((folder / "state.json").read_bytes())["_data_files"]]
    for file in files:
        file.stat()
    return files


def _files_in_card(root: Path, subset: str | None, split: str) -> list[Path] | None:
    configs = {each["config_name"]: each for each in _card_of(root).get("configs", ()) if isinstance(each, dict)}
    if not configs and subset in (None, "default"):
        return None
    usual = (name for name, each in configs.items() if each.get("default") or name == "default" or len(configs) == 1)
    if (config := configs.get(subset or next(usual, ""))) is None:
        raise DataError(
            f"{root}: data.subset must be one of the subsets in its README.md: {', '.join(configs) or 'none'}"
        )
    folder = root / config.get("data_dir", "")
    if "data_files" not in config:
        files = _matches(folder, "**")
        names = _split_names([file.relative_to(folder) for file in files], has_topics=False)
        return files_of_split(folder, files, names, split)
    entries = _listed(config["data_files"])
    pairs = [(each["split"], each["path"]) if isinstance(each, dict) else ("train", each) for each in entries]
    _check_split(root, split, [ALL_SPLITS, *(name for name, _ in pairs)])
    patterns = (pattern for name, paths in pairs if split in (name, ALL_SPLITS) for pattern in _listed(paths))
    return [file for pattern in patterns for file in _matches(folder, pattern)]


def _card_of(root: Path) -> dict[str, Any]:
    card = root / "README.md"
    found = _FRONT_MATTER.match(card.read_text("utf-8-sig", "replace")) if card.is_file() else None
    if found is None or "configs:" not in found[1]:
        return {}
    import yaml  # type: ignore[import-untyped] # noqa: PLC0415 # only a worker's installation has it

    try:
        return dict(yaml.safe_load(found[1]))
    except yaml.YAMLError:
        raise ValueError("README.md begins with invalid YAML") from None


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _matches(folder: Path, pattern: str) -> list[Path]:
    if not (names := sorted(glob.glob(pattern, root_dir=folder, recursive=True))):
        raise DataError(f"{folder}: README.md lists {pattern}, but no file matches; copy the whole dataset")
    return [folder / name for name in names]


def _split_names(files: Sequence[Path], *, has_topics: bool) -> list[str]:
    """Return each file's split, or "" for one that has none."""
    if kind_of(files[0]) in DOCUMENT_KINDS:
        return _document_splits(files)
    splits_of = _splits_among if has_topics else lambda names: list(map(_split_in, names))
    levels = (
        [found[1] if (found := _SHARD.fullmatch(file.as_posix())) else "" for file in files],
        splits_of([file.parent.as_posix() for file in files]),
        splits_of([file.parent.name for file in files]),
        splits_of([file.name.lower().rpartition(kind_of(file))[0] if file.suffix else file.name for file in files]),
    )
    if named := [names for names in levels if "train" in names or (all(names) and len(set(names)) > 1)]:
        return next((names for names in named if len(set(names) - {""}) > 1), named[0])
    stems = ([re.sub(r"([-_0-9]|-of-)*(\..*)?$", "", part.lower()) for part in file.parts] for file in files)
    return [next(filter(None, map(_SPLITS.get, own)), "") for own in stems]


def _splits_among(names: Sequence[str]) -> list[str]:
    """Return each name's split, or none at all if training is a topic, as in "strength-training" beside "cardio"."""
    splits = list(map(_split_in, names))
    words = [_BETWEEN_WORDS.split(name.lower()) for name in names]
    training = [own for own, split in zip(words, splits, strict=True) if split == "train"]
    others = {frozenset(own) for own, split in zip(words, splits, strict=True) if split != "train"}
    has_other_split = bool(set(splits) - {"", "train"})

    def names_the_split(own: list[str]) -> bool:
        topic = set(own) - _SPLITS.keys() - _FILLERS
        has_counterpart = any(topic <= other for other in others)
        return "train" in own or has_counterpart or has_other_split

    return splits if all(splits) or any(map(names_the_split, training)) else [""] * len(names)


def _document_splits(files: Sequence[Path]) -> list[str]:
    """Names such as "training.md" and "dev/" are usually topics, so they count only if most documents have one."""
    tops = [_split_in(file.parts[0]) for file in files]
    has_both = {"train", "test"} <= set(tops) and 2 * tops.count("") < len(tops)
    return tops if has_both or (all(tops) and "train" in tops) else [""] * len(files)


def below_split(file: Path) -> Path:
    """Return a relative path without the split's folder, if that holds further folders."""
    return Path(*file.parts[1:]) if file.parts[0].lower() in _SPLITS and file.parts[2:] else file


def _split_in(name: str) -> str:
    return next(filter(None, map(_SPLITS.get, _BETWEEN_WORDS.split(name.lower()))), "")


def _check_split(root: Path, split: str, known: Collection[str]) -> None:
    if split not in known:
        raise DataError(
            f"{root}: has no split {split!r}, only {', '.join(sorted({name or 'train' for name in known}))}; select "
            f"one with data.train_split or data.test_split, or read all files with --set data.train_split={ALL_SPLITS}"
        )
