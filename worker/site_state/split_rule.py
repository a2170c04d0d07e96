"""How a site chooses its test split, as stored in its state folder. The rule is fixed once a record has been used."""

import fcntl
import json
import secrets
import shutil
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum
from pathlib import Path

from pydantic import TypeAdapter

from raflora.common.system.durable import write_durably
from raflora.worker.migrate import EARLIER_SPLIT_RULE
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state import egress

FILE = "split.json"
OWN_MODEL = -1  # in place of a round's number: the site's model, which personalization has trained too
USED_FILE = "used-records.bin"  # worker/data/site/used_records.py
PREPARED_FOLDER = "prepared-examples"  # worker/data/prepared_copy.py
PENDING_FOLDER = f"{PREPARED_FOLDER}.pending"  # the copy that joining prepares before the site consents
PREPARED_LOCK = f"{PREPARED_FOLDER}.lock"


class SplitMethod(StrEnum):
    """What decides a record's side."""

    STABLE = "stable"  # its person, or else its input
    LEGACY = "legacy"  # its row number, or in a private federation its cells as they are stored


class Use(IntEnum):
    """What a record was used for."""

    TRAINED = 0  # the global adapter
    PERSONALIZED = 1  # an adapter that stays at the site
    TESTED = 2  # noised test counts, which have a privacy budget of their own


@dataclass(frozen=True)
class SplitRule:
    """The rule of one site."""

    method: SplitMethod = SplitMethod.STABLE
    min_holdout: float = 0.0  # the share that fills up a small site's test split, in a rule without `also_held`
    max_holdout: float = 1.0  # trains on one person or input at a site where `data.holdout` would hit all
    with_answers: bool = False  # a text's input includes its answer, so that one instruction may serve many records
    task: str = ""  # which decides what a record's input is
    data_digest: str = ""  # of both sides of a legacy split, which holds only for the data that it was made of
    changed_digest: str = ""  # the same for the data that was loaded last, if that is other data
    key: str = field(default_factory=lambda: secrets.token_hex(32), repr=False)  # of the used records' digests
    reads_documents: bool = True  # the default of data.documents; False: a .txt file is read by line
    has_topics: bool = True  # "training" in a part's name may be a topic; False: it always names the split
    reads_marks: bool = True  # worker/readers/split_marks.py; False: the site is warned instead
    also_held: tuple[float, ...] = ()  # the hashes that fill up a small site's test split to `data.holdout`
    spares_facts: bool = False  # only `also_held` is held out, while the site is small and has the default share
    replaces_identifiers: bool = True  # the default of data.replace_identifiers
    has_read_identifiers: bool = False  # the site has loaded its records without replacing them

    @property
    def is_legacy(self) -> bool:
        """Whether the site joined before its split could follow the person."""
        return self.method is SplitMethod.LEGACY


_RULE = TypeAdapter(SplitRule)


def read_rule(state_dir: Path) -> SplitRule:
    """Return the stored rule, or else the rule that this site starts with. Raises DataError if it is lost."""
    try:
        return _RULE.validate_python({**EARLIER_SPLIT_RULE, **json.loads((state_dir / FILE).read_bytes())})
    except FileNotFoundError:
        if not (state_dir / USED_FILE).exists():
            if any(entry["kind"] == "join" for entry in egress.read_entries(state_dir)[0]):
                return _RULE.validate_python({"method": SplitMethod.LEGACY, **EARLIER_SPLIT_RULE})
            return SplitRule()
    except OSError, ValueError, TypeError:
        pass
    raise DataError(
        f"{state_dir / FILE} is missing or damaged, so the training and test records cannot be told apart; restore it "
        "from a backup"
    )


def write_rule(state_dir: Path, rule: SplitRule) -> None:
    """Store the rule durably."""
    write_durably(state_dir / FILE, _RULE.dump_json(rule, indent=1), mode=0o600)


def discard_prepared(state_dir: Path, folder: str = PREPARED_FOLDER) -> None:
    """Delete a prepared copy of both splits, if there is one."""
    shutil.rmtree(state_dir / folder, ignore_errors=True)


def discard_pending(state_dir: Path) -> None:
    """Delete the pending copy, unless another process is preparing one."""
    if (state_dir / PENDING_FOLDER).exists():
        with suppress(OSError), (state_dir / PREPARED_LOCK).open("ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            discard_prepared(state_dir, PENDING_FOLDER)


def adopt_pending(state_dir: Path) -> None:
    """Replace the prepared copy with the pending one, if there is one."""
    if (state_dir / PENDING_FOLDER).exists():
        discard_prepared(state_dir)
        with suppress(OSError):  # the worker then prepares its own
            (state_dir / PENDING_FOLDER).rename(state_dir / PREPARED_FOLDER)
