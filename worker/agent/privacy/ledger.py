"""The privacy ledger: an append-only record of DP-SGD trainings and noised sums, each on disk before it can leave.

The ledger is one atomically replaced file in the state folder. An unreadable file is an error and never counts as an
empty ledger. The same applies to a file that lacks an update listed in the egress log.
"""

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields, replace
from hashlib import sha256
from pathlib import Path
from typing import Any

from raflora.common.errors import InvalidRequest, RafloraError
from raflora.common.privacy.queries import Query
from raflora.common.system.durable import write_durably
from raflora.worker import egress
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.messages import Task
from raflora.worker.agent.privacy.accounting import Steps
from raflora.worker.agent.privacy.budget import PrivacySpent, delta_of, privacy_for, spent_by
from raflora.worker.config import PrivacyPolicy, WorkerConfig
from raflora.worker.trainer_protocol import Privacy

FILE = "privacy.json"
_FORMAT = 1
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
    num_examples: int
    epsilon: float  # the site's total privacy budget at that time
    delta: float
    # The fields below are stored only if they are set, so that older entries keep their marks.
    per_person: bool = False  # the unit of privacy, which the first entry fixes for the whole ledger
    query: str = ""  # of a noised sum; empty: DP-SGD
    split: str = ""  # how the test split was chosen, if that does not depend on other people's records
    own_noise: float = 0.0  # with shared noise, the part that this site added itself
    sum_key: str = ""  # identifies the secure sum, which gets the same noise however often its vector is sent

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


def is_per_person(trainings: Sequence[LedgerEntry], config: WorkerConfig) -> bool:
    """Return whether the unit of privacy is the person. Raises PolicyRefused if the data no longer says who that is."""
    has_groups = config.data.has_groups and not config.trainer.script
    if trainings and trainings[0].per_person and not has_groups:
        raise PolicyRefused(
            "site policy: the privacy ledger is per person; set data.group_column or data.group_by again"
        )
    return trainings[0].per_person if trainings else has_groups


def unit_of(config: WorkerConfig) -> str:
    """Return the unit of privacy, or "" if the ledger rules out any release, which the first task will report."""
    try:
        return "person" if is_per_person(_read(config.state_dir / FILE), config) else "record"
    except (LedgerDamaged, PolicyRefused):
        return ""


def entries_for_split(trainings: Sequence[LedgerEntry], split: str, *, is_test: bool) -> list[LedgerEntry]:
    """Return the entries that may have used a unit of the training or the test split. A unit is in only one of them."""
    return [each for each in trainings if not split or each.split != split or (each.query == Query.TEST) == is_test]


def trainings_in(state_dir: Path) -> tuple[LedgerEntry, ...]:
    """Return all ledger entries, oldest first. Raises LedgerDamaged if the file is unreadable or lacks an entry."""
    trainings = _read(state_dir / FILE)
    unknown = _unknown(state_dir, trainings)
    if unknown:
        raise LedgerDamaged(
            f"{state_dir / FILE}: lists {len(trainings)} trainings, but not those of {unknown} private updates that "
            f"were sent ({egress.REPORT}): the file is missing, an older copy, or another worker's. {_WHAT_TO_DO}"
        )
    return trainings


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
    rounds = Counter(entry["round"] for entry in sent) - Counter(training.round for training in trainings)
    return max(unmarked, rounds.total())


def spend(
    state_dir: Path, policy: PrivacyPolicy, task: Task, num_examples: int, time: str, *, per_person: bool = False
) -> tuple[Privacy, PrivacySpent, str]:
    """Choose this round's DP-SGD parameters and durably record them before training starts.

    Returns the parameters, the total budget spent and the entry's digest. A repeated round draws new noise, so it gets
    a new entry. Raises PolicyRefused or LedgerDamaged.
    """
    known = trainings_in(state_dir)
    costs = [training.cost for training in known]
    same = (
        each.cost for each in known if (each.manifest_digest, each.epsilon) == (task.manifest_digest, policy.epsilon)
    )
    privacy = replace(privacy_for(policy, task, num_examples, costs, next(same, None)), per_person=per_person)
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
    append_entry(state_dir, known, begun)
    return privacy, spent_by([*costs, begun.cost], begun.delta), begun.mark


def append_entry(state_dir: Path, known: Sequence[LedgerEntry], begun: LedgerEntry) -> None:
    """Durably append an entry to the ledger. Raises StorageFailed or TooBusy."""
    content = {"format": _FORMAT, "trainings": [training.content for training in (*known, begun)]}
    write_durably(state_dir / FILE, json.dumps(content, indent=1).encode(), mode=_FOR_THE_OWNER)
