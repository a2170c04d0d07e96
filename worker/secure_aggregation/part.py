"""A site's part in the steps of a masked round: what it is told is checked, and what it answers is durable first.

Blocking; nothing here speaks to the coordinator. docs/protocol.md has the exchange.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from functools import cached_property
from hashlib import file_digest, sha256
from pathlib import Path

import structlog

from raflora.common.errors import InvalidRequest
from raflora.common.secure_aggregation.crypto import public_of
from raflora.common.secure_aggregation.messages import Offer, read_offer
from raflora.common.secure_aggregation.quantization import MAX_MEMBERS, limit_of, steps_of, usual_change
from raflora.common.secure_aggregation.roster import Attempt, Roster
from raflora.common.secure_aggregation.signatures import member_of, signer_of, vouched
from raflora.common.transport.channel import Pem
from raflora.worker.config import SitePolicy
from raflora.worker.guard import policy
from raflora.worker.guard.policy import PolicyRefused
from raflora.worker.messages import MaskedTask, Task
from raflora.worker.secure_aggregation import record
from raflora.worker.secure_aggregation.secrets import Secrets, agree_on_sharers, fix_vector, open_sum, share
from raflora.worker.secure_aggregation.vector import KeptTraining, write_vector

_VECTOR = "masked-update"

log = structlog.get_logger()


@dataclass(frozen=True)
class Part:
    """One step, as this site sees it."""

    state_dir: Path
    client_id: str
    papers: Pem | None  # None: in the clear
    policy: SitePolicy
    task: Task
    asked: MaskedTask

    @property
    def attempt(self) -> Attempt:
        """Which sum."""
        return Attempt(self.task.manifest_digest, self.task.round, self.task.attempt)

    @cached_property
    def plan(self) -> str:
        """The digest of what all members must have been told alike."""
        told = {name: value for name, value in asdict(self.task.plan).items() if name != "seed"}
        return sha256(json.dumps(told, sort_keys=True).encode()).hexdigest()

    def offer(self, update: str, num_examples: int) -> bytes:
        """Keys for the changes of this update. Raises PolicyRefused for a sum that this site had a part in before."""
        kept = record.begin(self.state_dir, self.attempt, self.client_id, update)
        keys = public_of(kept.channel_key), public_of(kept.mask_key)
        offer = Offer(*keys, num_examples, float(self.task.scaling), self.plan)
        papers = self.papers
        if papers is not None and papers.certificate is not None and papers.key is not None:
            offer = vouched(offer, self.attempt, self.client_id, papers.certificate, papers.key)
        return offer.to_bytes()

    def usual_change(self, num_examples: int) -> float:
        """Of the update that this site has trained on so many examples."""
        plan = self.task.plan
        steps = steps_of(
            num_examples, local_steps=plan.local_steps, local_epochs=plan.local_epochs, batch_size=plan.batch_size
        )
        return usual_change(plan.learning_rate, steps)

    def share(self) -> bytes:
        """This site's secrets, divided among the roster."""
        kept = share(self._kept, self.roster)
        record.keep(self.state_dir, kept)
        return kept.shares

    def vector(self, trained: KeptTraining) -> Path:
        """The file with this site's masked changes; its digest is durable before it can leave."""
        kept = agree_on_sharers(self._kept, self.roster, self._sealed)
        target = self.state_dir / _VECTOR
        if write_vector(target, trained, kept, self.roster, frozenset(self._sealed)):
            log.warning("this site's update changes far more than is usual and was clipped", round=self.task.round)
        with target.open("rb") as file:
            digest = file_digest(file, "sha256").hexdigest()
        record.keep(self.state_dir, fix_vector(kept, digest))
        return target

    def opening(self) -> bytes:
        """What this site hands out of the others' secrets."""
        arrived = [member.client_id for member in self.asked.members if member.has_arrived]
        kept, opening = open_sum(self._kept, self.roster, self._sealed, arrived)
        record.keep(self.state_dir, kept)
        return opening.to_bytes()

    @property
    def update(self) -> str:
        """The digest of the trained factors whose changes are summed."""
        return self._kept.update

    @cached_property
    def roster(self) -> Roster:
        """Who takes part. Raises PolicyRefused for somebody with whom this site sums nothing, InvalidRequest."""
        members, told = [], self.asked.members
        names = [member.client_id for member in told]
        is_list = names == sorted(set(names)) and 0 < len(names) <= MAX_MEMBERS
        if not is_list or any(member.lora_rank < 1 for member in told):
            raise InvalidRequest(f"round {self.task.round}: a roster of {len(names)} members that cannot be meant")
        authority = None if self.papers is None else self.papers.authority
        is_signed = self.papers is not None and self.papers.certificate is not None
        for member in told:
            offer = read_offer(member.keys, f"member {member.client_id!r}")
            signer = signer_of(offer, self.attempt, member.client_id, authority)
            if signer is None and is_signed:
                raise PolicyRefused(f"masked sum: the keys of {member.client_id!r} are signed by nobody")
            if offer.plan != self.plan:
                raise PolicyRefused(f"masked sum: {member.client_id!r} was told to train otherwise than this site")
            found = member_of(offer, member.client_id, member.lora_rank, signer)
            policy.check_partner(self.policy, found.organisation, "" if signer is None else signer.key_digest)
            members.append(found)
        plan, largest = self.task.plan, max(member.num_examples for member in members)
        steps = steps_of(
            largest, local_steps=plan.local_steps, local_epochs=plan.local_epochs, batch_size=plan.batch_size
        )
        limit = limit_of(plan.learning_rate, steps)
        return Roster(self.attempt, tuple(members), limit, self.asked.min_organisations)

    @cached_property
    def _sealed(self) -> Mapping[str, bytes]:
        return {member.client_id: member.sealed for member in self.asked.members if member.sealed}

    @cached_property
    def _kept(self) -> Secrets:
        kept = record.read(self.state_dir).present
        if kept is None or kept.attempt != self.attempt:
            raise PolicyRefused(f"masked sum of round {self.task.round}: this site has no keys for it any more")
        return kept
