"""This site's memory of masked sums, in its state folder: the secrets of the present one, and which ones were answered.

A coordinator that was restored from a backup may ask for a sum again that it had before. With other members it would
differ by a single site's update; so each attempt is taken part in once, and no update is summed twice.
"""

import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from raflora.common.errors import RafloraError
from raflora.common.secure_aggregation.roster import Attempt
from raflora.common.system.durable import write_durably
from raflora.worker.guard.policy import PolicyRefused
from raflora.worker.secure_aggregation.secrets import Secrets

FILE = "masked.json"
_FORMAT = 1
_FOR_THE_OWNER = 0o600
_AS_HEX = ("channel_key", "mask_key", "shares")


class RecordDamaged(RafloraError):
    """Nobody knows any more which sums this site has answered."""

    code = "FAILED_PRECONDITION"
    reason = "masked_record_damaged"


@dataclass(frozen=True)
class Past:
    """A sum in which this site had a part."""

    attempt: Attempt
    update: str  # the digest of what it had trained; empty: its vector never left


@dataclass(frozen=True)
class Record:
    """What the file says."""

    present: Secrets | None = None
    past: tuple[Past, ...] = ()


def read(state_dir: Path) -> Record:
    """What was written last. Raises RecordDamaged."""
    path = state_dir / FILE
    try:
        told = json.loads(path.read_bytes())
        if told["format"] != _FORMAT:
            raise ValueError(f"format {told['format']!r} is unknown to this version")
        present = told["present"]
        past = tuple(Past(Attempt(manifest, number, again), update) for manifest, number, again, update in told["past"])
        return Record(None if present is None else _secrets_of(present), past)
    except FileNotFoundError:
        return Record()
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise RecordDamaged(
            f"{path}: which masked sums this site has answered cannot be read ({error}), and an older copy "
            "would not know the newest; begin with a new state_dir under another name, and take privacy.json along"
        ) from None


def keep(state_dir: Path, secrets: Secrets) -> None:
    """Makes the present secrets durable; what follows from them may leave afterwards."""
    _write(state_dir, replace(read(state_dir), present=secrets))


def begin(state_dir: Path, attempt: Attempt, client_id: str, update: str) -> Secrets:
    """The secrets of an attempt whose training is over; the same ones for the same update.

    Raises PolicyRefused if this site has taken part in it already, RecordDamaged.
    """
    known = read(state_dir)
    present, past = known.present, known.past
    if present is not None and present.shares:
        past = (*past, Past(present.attempt, present.update if present.vector else ""))
    elif present is not None and (present.attempt, present.update) == (attempt, update):
        return present
    if any(attempt == before.attempt or update == before.update for before in past):
        raise PolicyRefused(
            f"masked sum of round {attempt.round}, attempt {attempt.attempt}: this site has taken part in it already, "
            "or in another one with the same update, and a second sum could show that; was the coordinator restored "
            "from a backup? What is trained anew can be summed again, if code of your own follows round.plan.seed"
        )
    secrets = Secrets.new(attempt, client_id, update)
    _write(state_dir, Record(secrets, past))
    return secrets


def _write(state_dir: Path, record: Record) -> None:
    present = None if record.present is None else _told(record.present)
    past = [[p.attempt.manifest_digest, p.attempt.round, p.attempt.attempt, p.update] for p in record.past]
    content = {"format": _FORMAT, "present": present, "past": past}
    write_durably(state_dir / FILE, json.dumps(content).encode(), mode=_FOR_THE_OWNER)


def _told(secrets: Secrets) -> dict[str, Any]:
    told = asdict(secrets)
    return {**told, **{name: told[name].hex() for name in _AS_HEX}, "seeds": [seed.hex() for seed in secrets.seeds]}


def _secrets_of(told: dict[str, Any]) -> Secrets:
    keys = {name: bytes.fromhex(told[name]) for name in _AS_HEX}
    seeds = tuple(bytes.fromhex(seed) for seed in told["seeds"])
    return Secrets(**{**told, **keys, "seeds": seeds, "attempt": Attempt(**told["attempt"])})
