"""The files that tools and storage systems keep for themselves in a data folder. All functions are pure."""

import re
from collections.abc import Iterable
from pathlib import Path

from raflora.worker.readers.documents import DOCUMENT_KINDS
from raflora.worker.readers.reading import FILE_KINDS, kind_of

HIDDEN = "hidden or temporary"
OF_STORAGE = "kept by a storage system"
DESCRIBING = "describing the data"
_HIDDEN = re.compile(r"\.|__|~\$|_(SUCCESS|temporary|started|committed|(common_|spark_)?metadata)")  # at a name's start
_DESCRIPTION = re.compile(
    r"(readme|licen[cs]e)(\.md|\.txt)?|(dataset_infos?|dataset_dict|state|config|metadata|manifest)\.json",
    re.IGNORECASE,
)
_OF_STORAGE = re.compile(
    r"[@#$~](eadir|tmp|sharebin|(recently-)?snapshots?|recycle(\.bin)?|__thumb)|recycler|system volume information"
    r"|__macosx|__pycache__|_temporary|.*(conflicted copy|\.sync-conflict-).*|cache-[0-9a-f_o]+\.arrow",
    re.IGNORECASE,
)
_SIDECAR = re.compile(
    r"(.+[-_.](metadata|schema)|manifest-(files|summary)|schema|datapackage|croissant)\.json|.+-manifest\.csv"
    r"|((md5|sha[0-9]+|check)sums?|symlink)\.txt",
    re.IGNORECASE,
)


def why_no_data(file: Path) -> str:
    """Return why a relative path holds no records, or ""."""
    is_document = kind_of(file) in DOCUMENT_KINDS
    if any(name.startswith((".", "~$")) for name in file.parts):
        return HIDDEN
    # Hadoop, Spark and Arrow reserve a leading underscore. Among documents it is common, as in "_posts".
    is_reserved = kind_of(file) in ("", *FILE_KINDS) and any(name[0] == "_" and "=" not in name for name in file.parts)
    if is_reserved or any(map(_OF_STORAGE.fullmatch, file.parts)):
        return OF_STORAGE
    is_chapter = is_document and len(file.parts) > 1
    return DESCRIBING if _SIDECAR.fullmatch(file.name) or (_DESCRIPTION.fullmatch(file.name) and not is_chapter) else ""


def why_no_data_at_older_site(file: Path) -> str:
    """Like `why_no_data`, for a site whose SplitRule lacks `reads_marks`."""
    if any(map(_HIDDEN.match, file.parts)):
        return HIDDEN
    return DESCRIBING if _DESCRIPTION.fullmatch(file.name) else ""


def versioned_table(files: Iterable[Path]) -> str:
    """Return the name of a table format that keeps outdated parts, if the relative paths show one, or ""."""
    for file in files:
        if "_delta_log" in file.parts:
            return "a Delta table"
        if ".hoodie" in file.parts:
            return "a Hudi table"
        if file.parent.name == "metadata" and file.name.endswith(".metadata.json"):
            return "an Iceberg table"
    return ""
