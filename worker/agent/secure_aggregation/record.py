"""Persistent secure aggregation state: the secrets of the current sum, and the sums that this site took part in.

A coordinator restored from a backup may request the same sum again. With different members, the two sums could differ
by exactly one site's update. So a site takes part in each attempt only once, and never adds an update to two sums.
"""

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from raflora.common.errors import RafloraError
from raflora.common.secure_aggregation.roster import Attempt
from raflora.common.system.digests import is_checksum
from raflora.common.system.durable import write_durably
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.secure_aggregation.secrets import Secrets

FILE = "masked.json"
_FORMAT = 2  # format 1 differs only in that no update is named by a checksum
_FOR_THE_OWNER = 0o600
_AS_HEX = ("channel_key", "mask_key", "shares")


class RecordDamaged(RafloraError):
    """The record of the sums that this site took part in is unreadable."""

    code = "FAILED_PRECONDITION"
    reason = "masked_record_damaged"


@dataclass(frozen=True)
class PastSum:
    """An earlier sum that this site took part in."""

    attempt: Attempt
    update: str  # the digest or checksum of the trained update; empty: the masked vector was never sent


@dataclass(frozen=True)
class Record:
    """The contents of the state file."""

    present: Secrets | None = None
    past: tuple[PastSum, ...] = ()

    @property
    def sums(self) -> tuple[PastSum | Secrets, ...]:
        """The past sums and the present one."""
        return (*self.past, self.present) if self.present else self.past


def read(state_dir: Path) -> Record:
    """Read the state file. Raises RecordDamaged."""
    path = state_dir / FILE
    try:
        content = json.loads(path.read_bytes())
        if content["format"] not in (1, _FORMAT):
            raise ValueError(f"format {content['format']!r} is unknown to this version")
        present = content["present"]
        past = tuple(
            PastSum(Attempt(manifest, number, again), update) for manifest, number, again, update in content["past"]
        )
        return Record(None if present is None else _secrets_of(present), past)
    except FileNotFoundError:
        return Record()
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise RecordDamaged(
            f"{path}: the secure aggregation record cannot be read ({error}), and an older copy would lack the "
            "latest sums; start with a new state_dir under another name, and copy privacy.json into it"
        ) from None


def keep(state_dir: Path, secrets: Secrets) -> None:
    """Durably store the current secrets. Anything derived from them may be sent only afterwards."""
    _write(state_dir, replace(read(state_dir), present=secrets))


def begin(state_dir: Path, attempt: Attempt, client_id: str, update: str) -> Secrets:
    """Return the secrets for an attempt whose training has finished. A retry with the same update gets the same ones.

    Raises PolicyRefused if this site has already taken part in the attempt, or RecordDamaged.
    """
    known = read(state_dir)
    present = known.present
    past = known.past
    if present is not None and present.shares:
        past = (*past, PastSum(present.attempt, present.update if present.vector else ""))
    elif present is not None and (present.attempt, present.update) == (attempt, update):
        return present
    if any(attempt == before.attempt or update == before.update for before in past):
        raise PolicyRefused(
            f"secure aggregation in round {attempt.round}, attempt {attempt.attempt}: this site has already taken part "
            "in this sum, or in another with the same update, and a second sum could reveal the update; was the "
            "coordinator restored from a backup? A retrained update can be summed again (a custom training script "
            "must use round.plan.seed)"
        )
    if attempt.is_training and not _are_named_like(past, update):
        raise PolicyRefused(f"secure aggregation in round {attempt.round}: the update is from another release")
    secrets = Secrets.new(attempt, client_id, update)
    _write(state_dir, Record(secrets, past))
    return secrets


def has_summed(state_dir: Path, update: str, attempt: Attempt) -> bool:
    """Return whether an attempt other than this one has sent this update. Raises RecordDamaged."""
    known = read(state_dir)
    latest = [PastSum(known.present.attempt, known.present.update)] if known.present and known.present.vector else []
    return any(each.update == update and each.attempt != attempt for each in (*known.past, *latest))


def compares_digests(state_dir: Path) -> bool:
    """Return whether an update must be named by its SHA-256, like an earlier one. Raises RecordDamaged.

    Otherwise its checksum suffices, which is several times cheaper: a collision can only make the site refuse a sum.
    """
    return not all(map(is_checksum, _trained_updates(read(state_dir).sums)))


def can_recognize(state_dir: Path, update: str) -> bool:
    """Return whether the record would show it if this update had been in a sum. Raises RecordDamaged."""
    return _are_named_like(read(state_dir).sums, update)


def _are_named_like(sums: Iterable[PastSum | Secrets], update: str) -> bool:
    return all(is_checksum(each) == is_checksum(update) for each in _trained_updates(sums))


def _trained_updates(sums: Iterable[PastSum | Secrets]) -> list[str]:
    return [each.update for each in sums if each.attempt.is_training and each.update]


def _write(state_dir: Path, record: Record) -> None:
    present = None if record.present is None else _secrets_to_json(record.present)
    past = [[p.attempt.manifest_digest, p.attempt.round, p.attempt.attempt, p.update] for p in record.past]
    content = {"format": _FORMAT, "present": present, "past": past}
    write_durably(state_dir / FILE, json.dumps(content).encode(), mode=_FOR_THE_OWNER)


def _secrets_to_json(secrets: Secrets) -> dict[str, Any]:
    content = asdict(secrets)
    return {
        **content,
        **{name: content[name].hex() for name in _AS_HEX},
        "seeds": [seed.hex() for seed in secrets.seeds],
    }


def _secrets_of(content: dict[str, Any]) -> Secrets:
    keys = {name: bytes.fromhex(content[name]) for name in _AS_HEX}
    seeds = tuple(bytes.fromhex(seed) for seed in content["seeds"])
    return Secrets(**{**content, **keys, "seeds": seeds, "attempt": Attempt(**content["attempt"])})
