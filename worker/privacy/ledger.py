"""The site's own book of private trainings: each is on the disk before it begins, and none is ever taken out.

One file in the state folder, whole at any time. What cannot be read is an error and never an empty book; nor is a file
that does not know of an update which has left by the egress report.
"""

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from hashlib import sha256
from pathlib import Path

from raflora.common.errors import InvalidRequest, RafloraError
from raflora.common.system.durable import write_durably
from raflora.worker.config import PrivacyPolicy
from raflora.worker.guard import egress
from raflora.worker.messages import Task
from raflora.worker.privacy.accounting import Steps
from raflora.worker.privacy.budget import Spent, delta_of, privacy_for, spent_by
from raflora.worker.trainer_protocol import Privacy

FILE = "privacy.json"
_FORMAT = 1
_FOR_THE_OWNER = 0o600
_WHAT_TO_DO = (
    f"Nothing more is trained under policy.privacy until the {FILE} that was written last is back. If it is lost, "
    f"count the whole epsilon as spent: move {FILE} and {egress.REPORT} away, and set policy.privacy.epsilon to what "
    "you allow on top of it"
)


class LedgerDamaged(RafloraError):
    """Nobody knows any more what is spent, so nothing more is trained."""

    code = "FAILED_PRECONDITION"
    reason = "privacy_ledger_damaged"


@dataclass(frozen=True)
class Training:
    """One round as it was about to begin; it counts also if it never came to an end."""

    time: str  # the site's own, ISO 8601
    manifest_digest: str  # of the federation
    round: int
    attempt: int
    noise: float  # in units of the clip
    clip: float
    sampling_rate: float
    steps: int
    num_examples: int
    epsilon: float  # the site's whole budget, as it was then
    delta: float

    @property
    def cost(self) -> Steps:
        """What the accountant sees of it."""
        return Steps(self.noise, self.sampling_rate, self.steps)

    @property
    def mark(self) -> str:
        """By which the egress report names it."""
        return sha256(json.dumps(asdict(self), sort_keys=True).encode()).hexdigest()


def trainings_in(state_dir: Path) -> tuple[Training, ...]:
    """All that were ever begun here, the first one first. Raises LedgerDamaged, also if one is missing."""
    trainings = _read(state_dir / FILE)
    unknown = _unknown(state_dir, trainings)
    if unknown:
        raise LedgerDamaged(
            f"{state_dir / FILE}: it lists {len(trainings)} trainings, but not those of {unknown} private updates that "
            f"have left this site ({egress.REPORT}): it is missing, an older copy, or another worker's. {_WHAT_TO_DO}"
        )
    return trainings


def _read(path: Path) -> tuple[Training, ...]:
    try:
        content = json.loads(path.read_bytes())
        if content["format"] != _FORMAT:
            raise ValueError(f"format {content['format']!r} is unknown to this version")
        trainings = tuple(Training(**entry) for entry in content["trainings"])
        for training in trainings:
            _ = training.cost  # whose numbers are checked
    except FileNotFoundError:
        return ()
    except (OSError, ValueError, KeyError, TypeError, InvalidRequest) as error:
        raise LedgerDamaged(
            f"{path}: what this site has spent of its privacy budget cannot be read ({error}). {_WHAT_TO_DO}"
        ) from None
    return trainings


def _unknown(state_dir: Path, trainings: Sequence[Training]) -> int:
    """How many private updates have left whose training is not among these."""
    # After a crash the same bytes may have been announced again.
    left = [entry for entry in egress.departures_in(state_dir)[0] if egress.is_private(entry)]
    sent = {(entry["round"], entry["digest"]): entry for entry in left}.values()
    marks = {training.mark for training in trainings}
    unmarked = sum(entry.get("training", "") not in {"", *marks} for entry in sent)
    rounds = Counter(entry["round"] for entry in sent) - Counter(training.round for training in trainings)
    return max(unmarked, rounds.total())


def spend(
    state_dir: Path, policy: PrivacyPolicy, task: Task, num_examples: int, time: str
) -> tuple[Privacy, Spent, str]:
    """Decides how this round is trained and makes that durable, before it begins; what is then spent in all; its mark.

    A round that is trained again gets other noise, so it is another training. Raises PolicyRefused, LedgerDamaged.
    """
    known = trainings_in(state_dir)
    costs = [training.cost for training in known]
    privacy = privacy_for(policy, task, num_examples, costs)
    begun = Training(
        time=time,
        manifest_digest=task.manifest_digest,
        round=task.round,
        attempt=task.attempt,
        num_examples=num_examples,
        epsilon=policy.epsilon,
        delta=delta_of(policy, num_examples),
        **asdict(privacy),
    )
    write_down(state_dir, known, begun)
    return privacy, spent_by([*costs, begun.cost], begun.delta), begun.mark


def write_down(state_dir: Path, known: Sequence[Training], begun: Training) -> None:
    """Makes one more training durable, before it begins. Raises StorageFailed, TooBusy."""
    content = {"format": _FORMAT, "trainings": [asdict(training) for training in (*known, begun)]}
    write_durably(state_dir / FILE, json.dumps(content, indent=1).encode(), mode=_FOR_THE_OWNER)
