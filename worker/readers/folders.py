"""Which files of a folder or a pattern hold a split's records, and why each other file is not read."""

import glob
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from os.path import exists
from pathlib import Path

from raflora.worker.readers.documents import DOCUMENT_KINDS
from raflora.worker.readers.folder_splits import declared_files, files_of_split
from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.reading import FILE_KINDS, file_of, kind_of, read_rows
from raflora.worker.readers.rows import DataError

OTHER_FORMAT = "of another format"
_WILDCARD = re.compile(r"[*?\[]")
_DESCRIPTION = re.compile(
    r"(readme|licen[cs]e)(\.md|\.txt)?|(dataset_infos?|dataset_dict|state|config|metadata|manifest)\.json",
    re.IGNORECASE,
)
_SYSTEM = re.compile(r"\.|__|~\$|_(SUCCESS|temporary|started|committed|(common_|spark_)?metadata)")  # at a name's start
_STATE_MARK = "lock"  # every worker's state folder has this file
_SHOWN = 3  # files per reason


@dataclass(frozen=True)
class Listing:
    """The files of a folder or a pattern."""

    root: Path
    files: Sequence[Path]  # in the order of reading; either all are documents, or all are tables
    skipped: Mapping[str, Sequence[Path]]  # by reason

    @property
    def has_documents(self) -> bool:
        """Whether the files are documents."""
        return bool(self.files) and kind_of(self.files[0]) in DOCUMENT_KINDS

    @property
    def notes(self) -> tuple[str, ...]:
        """One line for each reason, with the number and the first names of its files."""
        return tuple(
            f"{len(paths):,} file(s) not read, {why}: "
            + ", ".join(str(path.relative_to(self.root)) for path in paths[:_SHOWN])
            + (", ..." if paths[_SHOWN:] else "")
            for why, paths in self.skipped.items()
            if paths
        )


def is_pattern(path: Path) -> bool:
    """Return whether the path has wildcards. An existing name, such as `notes[1].csv`, is taken literally."""
    return bool(_WILDCARD.search(str(file_of(path)))) and not exists(file_of(path))


def root_of(path: Path) -> Path:
    """Return the innermost folder of a pattern that has no wildcard. Any other path is its own root."""
    return next(each for each in (path, *path.parents) if not is_pattern(each))


def files_under(path: Path) -> tuple[Path, list[Path]]:
    """Return the top folder of a folder or a pattern, and all of its files in order. Raises OSError."""
    if not is_pattern(path):
        return path, sorted(_walk(path), key=str)
    root = root_of(path)
    matches = glob.glob(str(path.relative_to(root)), root_dir=root, recursive=True)
    return root, sorted({file for match in matches for file in _walk(root / match)}, key=str)


def list_files(
    path: Path, subset: str | None, split: str, others: Sequence[Path] = (), *, has_topics: bool = True
) -> Listing:
    """List a split of a folder, without the `others` in it. A pattern has no splits. Raises DataError."""
    try:
        root, found = files_under(path)
        if not found:
            what = "no file matches this pattern" if is_pattern(path) else "the folder is empty"
            raise DataError(f"{path.absolute()}: {what}; correct the path")
        if path == root and (root / "_delta_log").is_dir():
            raise DataError(f"{root}: the parts of a Delta table still hold its deleted rows; export it as Parquet")
        skipped = _by_obstacle(root, found)
        usable = skipped.pop("", [])
        inner = [root / each.relative_to(root.resolve()) for each in others if root.resolve() in each.parents]
        excluded = {file for each in inner for file in usable if file.is_relative_to(each)}
        skipped["set as data.test or data.opt_out"] = sorted(excluded)
        usable = [file for file in usable if file not in excluded]
        declared = declared_files(root, subset, split) if path == root else None
        usable = _of_one_kind(usable, skipped) if declared is None else usable
    except OSError as error:
        raise DataError(f"{error.filename}: cannot be read: {error.strerror}; repair or remove it") from None
    if declared is not None:
        files = list(filter(set(usable).__contains__, declared))
    else:
        files = files_of_split(root, usable, split, has_topics=has_topics) if path == root and usable else usable
    skipped[f"outside the split {split!r} (a pattern such as '{root}/*' reads all)"] = sorted({*usable} - {*files})
    return Listing(root, files, dict(skipped))


def _walk(path: Path, above: tuple[Path, ...] = ()) -> Iterator[Path]:
    if not path.is_dir():
        yield path
    elif (real := path.resolve()) not in above and path.name != "lost+found":  # a link may lead back up
        for inner in path.iterdir():
            yield from _walk(inner, (*above, real))


def _by_obstacle(root: Path, files: Sequence[Path]) -> defaultdict[str, list[Path]]:
    """Group the files by why they cannot hold records. The others are under ""."""
    own = {file.parent for file in files if file.name == _STATE_MARK or file.suffix == ".safetensors"} - {root}
    found = defaultdict[str, list[Path]](list)
    for file in files:
        if own and not own.isdisjoint(file.parents):
            continue
        if any(map(_SYSTEM.match, file.parts[len(root.parts) :])):
            why = "hidden or temporary"
        elif _DESCRIPTION.fullmatch(file.name):
            why = "describing the data"
        elif kind_of(file) not in (*FILE_KINDS, *DOCUMENT_KINDS):
            why = OTHER_FORMAT
        else:
            why = "" if file.stat().st_size else "empty"
        found[why].append(file)
    found["each the whole folder of a worker or a model"] = sorted(each for each in own if own.isdisjoint(each.parents))
    return found


def _of_one_kind(files: Sequence[Path], skipped: dict[str, list[Path]]) -> list[Path]:
    """Return the documents or the tables, whichever are larger, and add the others to `skipped`."""
    sizes = Counter[str]()
    for file in files:
        sizes[kind_of(file)] += file.stat().st_size
    documents = [file for file in files if kind_of(file) in DOCUMENT_KINDS]
    tables = [file for file in files if kind_of(file) in FILE_KINDS]
    if sum(sizes.pop(kind, 0) for kind in DOCUMENT_KINDS) > sizes.total():
        skipped["tables among documents"] = tables
        return documents
    skipped["documents among tables"] = documents
    if len(sizes) > 1:  # such as an export's statistics beside its parts
        usual = sizes.most_common(1)[0][0]
        columns = next(filter(None, (_columns_in(file) for file in tables if kind_of(file) == usual)), set[str]())
        others = {file: _columns_in(file) for file in tables if kind_of(file) != usual and columns}
        foreign = [file for file, own in others.items() if own and own.isdisjoint(columns)]
        skipped[f"without any column of the {usual} files"] = foreign
        return [file for file in tables if file not in foreign]
    return tables


def _columns_in(file: Path) -> set[str]:
    with suppress(DataError):  # reading the records reports it
        for row in read_rows(file):
            return set(map(normalize_name, row.values))
    return set()
