"""The privacy ledger: an append-only record of DP-SGD trainings and noised sums, each on disk before it can leave.

The ledger is one atomically replaced file in the state folder, which may instead name another worker's ledger. An
unreadable file is an error and never counts as an empty ledger. The same applies to a file that lacks an update listed
in the egress log.
"""

import fcntl
import json
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, fields, replace
from hashlib import sha256
from pathlib import Path
from typing import Any

from raflora.common.errors import ConfigError, InvalidRequest, RafloraError
from raflora.common.privacy.queries import Query
from raflora.common.system.durable import named_failures, write_durably
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.messages import Task
from raflora.worker.agent.privacy.accounting import Steps
from raflora.worker.agent.privacy.budget import PrivacySpent, delta_of, privacy_for, spent_by, sum_delta
from raflora.worker.agent.privacy.units import PrivacyUnit, settings_digest, unit_in
from raflora.worker.config import WorkerConfig
from raflora.worker.policy_config import PrivacyPolicy
from raflora.worker.readers.person_ids import names_persons, subject_of
from raflora.worker.site_state import egress
from raflora.worker.trainer_protocol import Privacy

FILE = "privacy.json"
COUNT = "count"  # these two are the queries of the noised counts (counts.py)
TEST_COUNT = "test count"
_FORMAT = 1
_SHARED_FORMAT = 2  # of a file that only names the shared ledger
_FOR_THE_OWNER = 0o600
_WHAT_TO_DO = (
    f"Training under policy.privacy is blocked until the latest {FILE} is restored. If it is lost, "
    f"count the whole epsilon as spent: move {FILE} and {egress.REPORT} away, and set policy.privacy.epsilon to the "
    "additional budget that you allow"
)


class LedgerDamaged(RafloraError):
    """The spent privacy budget is unknown, so no further training is allowed."""

    code = "FAILED_PRECONDITION"
    reason = "privacy_ledger_damaged"


@dataclass(frozen=True)
class LedgerEntry:
    """A ledger entry for one round, written before training starts. It counts even if training never finished."""

    time: str  # the site's own time, ISO 8601
    manifest_digest: str  # of the federation
    round: int
    attempt: int
    noise: float  # noise multiplier
    clip: float
    sampling_rate: float
    steps: int
    num_examples: int  # for a noised count, its value
    epsilon: float  # the site's total privacy budget at that time
    delta: float
    # The fields below are stored only if they are set, so that entries without them keep their marks.
    per_person: bool = False  # the unit of privacy, which the first entry fixes for the whole ledger
    query: str = ""  # of a noised sum; empty: DP-SGD
    split: str = ""  # how the test split was chosen, if that does not depend on other people's records
    own_noise: float = 0.0  # with shared noise, the part that this site added itself
    sum_key: str = ""  # identifies the secure sum, which gets the same noise however often its vector is sent
    unit: str = ""  # these two are the fields of PrivacyUnit, if `per_person` is set
    group_by: str = ""
    data: str = ""  # for a noised count, the digest of the files that it counts

    @property
    def is_count(self) -> bool:
        """Whether the entry pays for the size of a split."""
        return self.query in (COUNT, TEST_COUNT)

    @property
    def cost(self) -> Steps:
        """The steps of this training, for privacy accounting."""
        return Steps(self.noise, self.sampling_rate, self.steps)

    @property
    def mark(self) -> str:
        """The digest by which the egress log refers to this entry."""
        return sha256(json.dumps(self.content, sort_keys=True).encode()).hexdigest()

    @property
    def content(self) -> dict[str, Any]:
        """The fields that are stored."""
        return {each.name: value for each in fields(self) if (value := getattr(self, each.name)) != each.default}


def unit_of_ledger(entries: Sequence[LedgerEntry], config: WorkerConfig) -> PrivacyUnit:
    """Return the unit of privacy, which the first entry fixes. Raises PolicyRefused if the settings have another."""
    now = unit_in(config)
    if not entries:
        return now
    if not entries[0].per_person:
        return PrivacyUnit()
    fixed = next((PrivacyUnit(each.unit, each.group_by) for each in entries if each.group_by), PrivacyUnit("person"))
    subject = subject_of(fixed.group_by)
    is_renamed = subject is subject_of(now.group_by) and names_persons(fixed.group_by)
    if now.kind == "record" or (fixed.group_by not in ("", now.group_by) and not is_renamed):
        raise PolicyRefused(
            f"site policy: the privacy ledger is per {fixed}; set data.group_column or data.group_by to that again"
        )
    # An entry may not name its groups, but that of a noised sum has a digest of the settings that did.
    earlier = {each.split for each in entries if each.split and not each.unit}
    return now if earlier <= {settings_digest(config.data)} else PrivacyUnit("group")


def unit_of(config: WorkerConfig) -> PrivacyUnit:
    """Return the unit of privacy, or an empty one if the ledger rules out any release, as the first task reports."""
    try:
        return unit_of_ledger(_read(ledger_file(config.state_dir)), config)
    except LedgerDamaged, PolicyRefused:
        return PrivacyUnit("")


def unit_to_report(config: WorkerConfig) -> PrivacyUnit:
    """Return the unit that `report_on` takes for a site with these settings."""
    unit = unit_of(config)
    return unit if unit.kind else PrivacyUnit()


def with_unit(entry: LedgerEntry, unit: PrivacyUnit) -> LedgerEntry:
    """Return the entry with this unit of privacy."""
    return entry if unit.kind == "record" else replace(entry, per_person=True, unit=unit.kind, group_by=unit.group_by)


def entries_for_split(trainings: Sequence[LedgerEntry], split: str, *, is_test: bool) -> list[LedgerEntry]:
    """Return the entries that may have used a unit of the training or the test split. A unit is in only one of them."""
    tests = (Query.TEST, TEST_COUNT)
    return [each for each in trainings if not split or each.split != split or (each.query in tests) == is_test]


def entries_in(state_dir: Path) -> tuple[LedgerEntry, ...]:
    """Return all ledger entries, oldest first. Raises LedgerDamaged if the file is unreadable or lacks an entry."""
    file = ledger_file(state_dir)
    entries = _read(file)
    unknown = _unknown(state_dir, entries)
    if unknown:
        raise LedgerDamaged(
            f"{file}: lists {len(entries)} trainings, but not those of {unknown} private updates that "
            f"were sent ({egress.REPORT}): the file is missing, an older copy, or another worker's. {_WHAT_TO_DO}"
        )
    return entries


def ledger_file(state_dir: Path) -> Path:
    """Return the file with the entries: this worker's own, or the shared one that it names. Raises LedgerDamaged."""
    file = state_dir / FILE
    visited = set[Path]()
    while (shared := _named_in(file)) is not None:  # the other worker may since have joined a third one's ledger
        if shared in visited or not shared.is_file():
            raise LedgerDamaged(f"{file}: the shared privacy ledger {shared} is missing. {_WHAT_TO_DO}")
        visited.add(shared)
        file = shared
    return file


def share_ledger(state_dir: Path, other: Path) -> None:
    """Move this worker's entries into another worker's ledger, and use that from now on. Raises ConfigError."""
    if other.name != FILE or not other.parent.is_dir():
        raise ConfigError(f"privacy_ledger: {other}: expected the {FILE} in another worker's state_dir")
    shared = ledger_file(other.parent).resolve()
    if ledger_file(state_dir).resolve() == shared:
        return
    with locked(shared.parent):
        known = _read(shared)
        _write(shared, [*known, *(each for each in entries_in(state_dir) if each not in known)])
        content = {"format": _SHARED_FORMAT, "shared": str(shared)}
        write_durably(state_dir / FILE, json.dumps(content, indent=1).encode(), mode=_FOR_THE_OWNER)


@contextmanager
def locked(state_dir: Path) -> Iterator[None]:
    """Keep other workers from changing the ledger between a reading and the entry that follows from it."""
    file = ledger_file(state_dir).with_suffix(".lock")
    with named_failures(file):
        file.parent.mkdir(parents=True, exist_ok=True)
        lock = file.open("ab")
    with lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _named_in(file: Path) -> Path | None:
    with suppress(OSError, ValueError, KeyError, TypeError):  # `_read` reports what is wrong with the file
        if (content := json.loads(file.read_bytes()))["format"] == _SHARED_FORMAT:
            return Path(content["shared"])
    return None


def _read(path: Path) -> tuple[LedgerEntry, ...]:
    try:
        content = json.loads(path.read_bytes())
        if content["format"] != _FORMAT:
            raise ValueError(f"format {content['format']!r} is unknown to this version")
        trainings = tuple(LedgerEntry(**entry) for entry in content["trainings"])
        for training in trainings:
            _ = training.cost  # validates the entry's values
    except FileNotFoundError:
        return ()
    except (OSError, ValueError, KeyError, TypeError, InvalidRequest) as error:
        raise LedgerDamaged(f"{path}: the privacy ledger cannot be read ({error}). {_WHAT_TO_DO}") from None
    return trainings


def _unknown(state_dir: Path, trainings: Sequence[LedgerEntry]) -> int:
    """Return the number of sent updates and noised sums that have no entry in `trainings`."""
    # After a crash, the same update may have been logged twice.
    left = [entry for entry in egress.read_entries(state_dir)[0] if egress.is_private(entry)]
    sent = {(entry["round"], entry["digest"]): entry for entry in left}.values()
    marks = {training.mark for training in trainings}
    unmarked = sum(entry.get("training", "") not in {"", *marks} for entry in sent)
    rounds = Counter(entry["round"] for entry in sent if entry["kind"] != "join")
    rounds -= Counter(training.round for training in trainings if not training.is_count)
    return max(unmarked, rounds.total())


def spend(
    state_dir: Path,
    policy: PrivacyPolicy,
    task: Task,
    num_examples: int,
    time: str,
    *,
    unit: PrivacyUnit = PrivacyUnit(),
) -> tuple[Privacy, PrivacySpent, str]:
    """Choose this round's DP-SGD parameters and durably record them before training starts.

    Returns the parameters, the total budget spent and the entry's digest. A repeated round draws new noise, so it gets
    a new entry. Raises PolicyRefused or LedgerDamaged.
    """
    with locked(state_dir):
        known = entries_in(state_dir)
        trainings = [each for each in known if not each.is_count]
        counts = [each.cost for each in known if each.is_count]
        costs = [training.cost for training in trainings]
        if counts:  # a noised count can be far too small to derive delta from
            policy = policy.model_copy(update={"delta": sum_delta(policy, num_examples)})
        own = task.manifest_digest, policy.epsilon
        first = next((each.cost for each in trainings if (each.manifest_digest, each.epsilon) == own), None)
        privacy = privacy_for(policy, task, num_examples, costs, first, counts=counts)
        privacy = replace(privacy, per_person=unit.kind != "record")
        begun = LedgerEntry(
            time=time,
            manifest_digest=task.manifest_digest,
            round=task.round,
            attempt=task.attempt,
            num_examples=num_examples,
            epsilon=policy.epsilon,
            delta=delta_of(policy, num_examples),
            **asdict(privacy),
        )
        begun = with_unit(begun, unit)
        append_entry(state_dir, known, begun)
    return privacy, spent_by([*counts, *costs, begun.cost], begun.delta), begun.mark


def interrupted_training(state_dir: Path, checkpoints: Path) -> LedgerEntry | None:
    """Return the entry that has a folder in `checkpoints`, unless its update was sent. Raises LedgerDamaged.

    The steps after a checkpoint never left the site, so the resumed training releases only what the entry paid for.
    """
    begun = {folder.name for folder in checkpoints.glob("*")}
    if not begun:
        return None
    unsent = begun - {entry.get("training") for entry in egress.read_entries(state_dir)[0]}
    return next((each for each in entries_in(state_dir) if each.mark in unsent), None)


def append_entry(state_dir: Path, known: Sequence[LedgerEntry], begun: LedgerEntry) -> None:
    """Durably append an entry to the ledger, which the caller has locked. Raises StorageFailed or TooBusy."""
    _write(ledger_file(state_dir), [*known, begun])


def _write(file: Path, entries: Sequence[LedgerEntry]) -> None:
    content = {"format": _FORMAT, "trainings": [each.content for each in entries]}
    write_durably(file, json.dumps(content, indent=1).encode(), mode=_FOR_THE_OWNER)
