"""Which files of a folder or a pattern hold a split's records, and why each other file is not read."""

import glob
import re
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from os.path import exists
from pathlib import Path

from raflora.worker.readers.documents import DOCUMENT_KINDS
from raflora.worker.readers.file_identity import copies_of, repeated_files, same_files
from raflora.worker.readers.folder_splits import ALL_SPLITS, declared_files, files_of_split, splits_by_name
from raflora.worker.readers.layouts import layout_of
from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.reading import FILE_KINDS, file_of, kind_of, read_rows
from raflora.worker.readers.rows import DataError
from raflora.worker.readers.split_marks import DOUBTFUL, TEST, TRAIN, VALIDATION, mark_of, marked_splits
from raflora.worker.readers.storage_files import HIDDEN, versioned_table, why_no_data, why_no_data_at_older_site

OTHER_FORMAT = "of another format"
IN_DOUBT = "named as if they could hold test records"
AMONG_DOCUMENTS = "tables of records among documents"
_HELD_OUT = "held out by their names"
_OF_OTHERS = "set as data.test or data.opt_out"
_WILDCARD = re.compile(r"[*?\[]")
_STATE_MARK = "lock"  # every worker's state folder has this file
_SHOWN = 3  # files per reason


@dataclass(frozen=True)
class Selection:
    """What decides the files of a split, besides the folder itself."""

    subset: str | None = None
    others: tuple[Path, ...] = ()  # files, folders or patterns that are not part of it, under whatever path
    include: tuple[str, ...] = ()  # as in [data]
    exclude: tuple[str, ...] = ()
    has_topics: bool = True  # as in SplitRule
    reads_marks: bool = True
    is_trained_on: bool = False  # the folder is data.train
    reads_documents: bool = True  # the task can use them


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
    def held_out(self) -> Sequence[Path]:
        """The files that are named as test or validation data, and are not read."""
        return self.skipped.get(_HELD_OUT, ())

    @property
    def notes(self) -> tuple[str, ...]:
        """One line for each reason, with the number and the first names of its files."""
        return tuple(
            f"{len(paths):,} file(s) not read, {why}: {first_names(paths, self.root)}"
            for why, paths in self.skipped.items()
            if paths
        )

    def notes_except(self, read: Container[Path]) -> tuple[str, ...]:
        """Return the `notes` without these files, which are read for another purpose."""
        unread = {why: [file for file in files if file not in read] for why, files in self.skipped.items()}
        return Listing(self.root, self.files, unread).notes

    def without(self, files: Iterable[Path], why: str) -> Listing:
        """Return the listing with those of the files that it reads moved to `skipped`."""
        moved = set(files).intersection(self.files)
        skipped = {**self.skipped, why: [*self.skipped.get(why, ()), *sorted(moved)]}
        return Listing(self.root, [file for file in self.files if file not in moved], skipped)

    def matching(self, patterns: Sequence[str]) -> set[Path]:
        """Return the files that match an entry of data.include or data.exclude, or lie in a folder that does."""
        wanted = [Path(pattern).as_posix() for pattern in patterns]

        def matches(file: Path) -> bool:
            inner = file.relative_to(self.root)
            names = [each.as_posix() for each in (inner, *inner.parents[:-1])]
            return any(name == pattern or fnmatchcase(name, pattern) for name in names for pattern in wanted)

        return set(filter(matches, self.files if wanted else ()))


def first_names(files: Sequence[Path], root: Path) -> str:
    """Return the first few paths, relative to the root if they are below it."""
    names = (str(file.relative_to(root) if file.is_relative_to(root) else file) for file in files[:_SHOWN])
    return ", ".join(names) + (", ..." if files[_SHOWN:] else "")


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


def list_files(path: Path, split: str, selection: Selection) -> Listing:
    """List a split of a folder or a pattern of tables or documents. Raises DataError."""
    try:
        listing = Listing(*files_under(path), {})
        if not listing.files:
            what = "no file matches this pattern" if is_pattern(path) else "the folder is empty"
            raise DataError(f"{path.absolute()}: {what}; correct the path")
        listing = _without_excluded(listing, selection)
        declared = None
        if path == listing.root:
            _check_unversioned(listing, selection)
            declared = declared_files(path, selection.subset, split)
        listing = _without_others(_readable(listing, selection), selection)
        if declared is not None:
            listing = _declared_split(listing, declared, split, selection)
        elif path == listing.root:
            listing = _named_split(_of_one_kind(listing, selection), split, selection)
        else:
            listing = _marked_split(_of_one_kind(listing, selection), split, selection)
        return _each_file_once(listing, split) if selection.reads_marks and selection.is_trained_on else listing
    except OSError as error:
        raise DataError(f"{error.filename}: cannot be read: {error.strerror}; repair or remove it") from None


def list_images(root: Path, images: Sequence[Path], split: str, selection: Selection) -> Listing:
    """Select among the images of class folders. Only the folders inside a class can mark a split. Raises OSError."""
    if selection.exclude:
        _without_excluded(Listing(*files_under(root), {}), selection)  # refuses an entry that matches nothing
    listing = Listing(root, images, {})
    listing = listing.without(listing.matching(selection.exclude), "set in data.exclude")
    if not selection.reads_marks:
        return listing
    included = listing.matching(selection.include)
    names = {file: file.relative_to(root) for file in images if file not in included}
    listing = listing.without([file for file, name in names.items() if why_no_data(name)], "kept by a storage system")
    marks = {file: {mark_of(folder) for folder in name.parts[1:-1]} for file, name in names.items()}
    held_out = {mark_of(TEST), mark_of(VALIDATION)} if selection.is_trained_on and split == TRAIN else set()
    listing = listing.without([file for file, own in marks.items() if own & held_out], _HELD_OUT)
    return _without_others(listing, selection)


def _walk(path: Path, above: tuple[Path, ...] = ()) -> Iterator[Path]:
    if not path.is_dir():
        yield path
    elif (real := path.resolve()) not in above and path.name != "lost+found":  # a link may lead back up
        for inner in path.iterdir():
            yield from _walk(inner, (*above, real))


def _without_excluded(listing: Listing, selection: Selection) -> Listing:
    for pattern in selection.exclude:
        if not listing.matching([pattern]):  # after a typing error, test records would be trained on
            raise DataError(f"data.exclude: {pattern!r} matches no path below {listing.root}; correct or remove it")
    return listing.without(listing.matching(selection.exclude), "set in data.exclude")


def _check_unversioned(listing: Listing, selection: Selection) -> None:
    names = (file.relative_to(listing.root) for file in listing.files)
    if table := versioned_table(name for name in names if selection.reads_marks or name.parts[0] == "_delta_log"):
        raise DataError(f"{listing.root}: the parts of {table} still hold its deleted rows; export it as Parquet")


def _readable(listing: Listing, selection: Selection) -> Listing:
    """Leave out the files that cannot hold records."""
    root = listing.root
    own = {file.parent for file in listing.files if file.name == _STATE_MARK or file.suffix == ".safetensors"} - {root}
    included = listing.matching(selection.include)
    by_name = why_no_data if selection.reads_marks else why_no_data_at_older_site
    found = defaultdict[str, list[Path]](list)
    for file in listing.files:
        if own and not own.isdisjoint(file.parents) and file not in included:
            continue
        why = by_name(file.relative_to(root))
        if file in included and why != HIDDEN:
            why = ""
        if not why and kind_of(file) not in (*FILE_KINDS, *DOCUMENT_KINDS):
            why = OTHER_FORMAT
        found[why or ("" if file.stat().st_size else "empty")].append(file)
    found["each the whole folder of a worker or a model"] = sorted(each for each in own if own.isdisjoint(each.parents))
    return Listing(root, found.pop("", []), {**listing.skipped, **found})


def _without_others(listing: Listing, selection: Selection) -> Listing:
    """Leave out the test data and the opt-outs, unless they are all files, as when one folder has both splits."""
    for path in selection.others:
        others = files_under(path)[1]
        same = same_files(listing.files, others)
        if len(same) < len(listing.files):
            listing = listing.without(same, _OF_OTHERS)
            listing = _without_copies(listing, others) if selection.reads_marks else listing
    return listing


def _without_copies(listing: Listing, held_out: Sequence[Path]) -> Listing:
    """Two documents or images with equal bytes may be two persons' records, which the split of records handles."""
    tables = [file for file in listing.files if kind_of(file) in FILE_KINDS]
    copies = {*copies_of(tables, held_out), *same_files(listing.files, held_out)}
    return listing.without(copies, "the same as a held-out file") if len(copies) < len(listing.files) else listing


def _each_file_once(listing: Listing, split: str) -> Listing:
    listing = _without_copies(listing, listing.held_out) if split == TRAIN else listing
    return listing.without(repeated_files(listing.files), "another path to a file that is read")


def _declared_split(listing: Listing, declared: Sequence[Path], split: str, selection: Selection) -> Listing:
    """A dataset card may declare a pattern that also matches its test files."""
    wanted = [*declared, *sorted(listing.matching(selection.include) - {*declared})]
    listing = listing.without({*listing.files} - {*wanted}, _outside(split))
    listing = Listing(listing.root, list(filter({*listing.files}.__contains__, wanted)), listing.skipped)
    return _marked_split(listing, split, selection) if split == TRAIN else listing


def _named_split(listing: Listing, split: str, selection: Selection) -> Listing:
    included = listing.matching(selection.include)
    files = [file for file in listing.files if file not in included]
    if not files or split == ALL_SPLITS:
        return listing
    paths = [file.relative_to(listing.root) for file in listing.files]
    names = splits_by_name(paths, has_topics=selection.has_topics, reads_marks=selection.reads_marks)
    if not selection.is_trained_on and TRAIN not in names:  # all of a separate test folder is test data
        names = splits_by_name(paths, has_topics=selection.has_topics, reads_marks=False)
    training = TRAIN if TRAIN in names else ""
    names = ["" if name == DOUBTFUL and training else name for name in names]  # it is not trained on either way
    splits = {file: training if file in included else name for file, name in zip(listing.files, names, strict=True)}
    if DOUBTFUL in names and split == TRAIN and training not in splits.values():
        return _only(listing, (), splits, split)
    return _only(listing, files_of_split(listing.root, listing.files, list(splits.values()), split), splits, split)


def _marked_split(listing: Listing, split: str, selection: Selection) -> Listing:
    """Select among files that a user has listed, so that each is training data unless it is marked otherwise."""
    if not (selection.reads_marks and selection.is_trained_on) or split not in (TRAIN, VALIDATION, TEST):
        return listing
    paths = [file.relative_to(listing.root) for file in listing.files]
    marks = marked_splits(paths, are_documents=listing.has_documents)
    included = listing.matching(selection.include)
    splits = {
        file: TRAIN if file in included else mark or TRAIN for file, mark in zip(listing.files, marks, strict=True)
    }
    wanted = [file for file, own in splits.items() if own == split]
    return _only(listing, wanted, splits, split) if wanted else listing


def _only(listing: Listing, wanted: Sequence[Path], splits: Mapping[Path, str], split: str) -> Listing:
    others = {*listing.files} - {*wanted}
    listing = listing.without([file for file in others if splits[file] in (TEST, VALIDATION)], _HELD_OUT)
    listing = listing.without([file for file in others if splits[file] == DOUBTFUL], IN_DOUBT)
    return listing.without(others, _outside(split))


def _outside(split: str) -> str:
    return f"outside the split {split!r}" + (" (data.include adds files)" if split == TRAIN else "")


def _of_one_kind(listing: Listing, selection: Selection) -> Listing:
    """Keep the documents or the tables: those that the task can use, or else the larger ones."""
    documents = [file for file in listing.files if kind_of(file) in DOCUMENT_KINDS]
    tables = [file for file in listing.files if kind_of(file) in FILE_KINDS]
    needs_tables = bool(tables) and selection.reads_marks and not selection.reads_documents
    if needs_tables or _size_of(documents) <= _size_of(tables):
        return _without_foreign(listing.without(documents, "documents among tables"), selection)
    if selection.reads_marks:
        listing = listing.without([file for file in tables if _has_layout(_columns_in(file))], AMONG_DOCUMENTS)
    return listing.without(tables, "tables among documents")


def _without_foreign(listing: Listing, selection: Selection) -> Listing:
    """Leave out the tables of another format and without records, such as an export's statistics beside its parts."""
    kinds = list(dict.fromkeys(map(kind_of, listing.files)))
    if len(kinds) < 2:
        return listing
    columns = {file: _columns_in(file) for file in listing.files}
    has_layouts = selection.reads_marks and selection.reads_documents
    known = {file for file, own in columns.items() if has_layouts and _has_layout(own)}
    usual = max(kinds, key=lambda kind: _size_of(file for file in known or columns if kind_of(file) == kind))
    shared = next((own for file, own in columns.items() if own and kind_of(file) == usual), set[str]())
    others = columns.keys() - known - listing.matching(selection.include)
    foreign = [file for file in others if kind_of(file) != usual and columns[file] and columns[file].isdisjoint(shared)]
    return listing.without(foreign if shared else (), f"without any column of the {usual} files")


def _size_of(files: Iterable[Path]) -> int:
    return sum(file.stat().st_size for file in files)


def _has_layout(columns: set[str]) -> bool:
    return "text" in columns or layout_of(tuple(columns)).is_known


def _columns_in(file: Path) -> set[str]:
    with suppress(DataError):  # reading the records reports it
        for row in read_rows(file):
            return set(map(normalize_name, row.values))
    return set()
