"""A site's steps in a secure aggregation round. Each request is validated, and each answer is stored before it is sent.

The calls block and never contact the coordinator. docs/reference/protocol.md describes the protocol.
"""

import json
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from hashlib import sha256
from pathlib import Path

import structlog

from raflora.common.errors import InvalidRequest
from raflora.common.secure_aggregation.crypto import public_of
from raflora.common.secure_aggregation.messages import (
    BALANCES_SITES,
    CONFIRMS,
    FREEZES_TOKEN_LAYERS,
    HAS_STEP_WEIGHTS,
    KNOWS_TOKEN_LAYERS,
    NEEDS_CONFIRMATION,
    OMITS_STEP_WEIGHTS,
    Offer,
    member_of,
    read_offer,
)
from raflora.common.secure_aggregation.quantization import MAX_MEMBERS, Numbers
from raflora.common.secure_aggregation.report_roster import report_attempt, report_roster
from raflora.common.secure_aggregation.roster import Attempt, Roster
from raflora.common.secure_aggregation.signatures import has_confirmed, sign_arrivals, sign_offer, signer_of
from raflora.common.secure_aggregation.training_roster import training_roster, with_narrow_words
from raflora.common.secure_aggregation.wide_sum import statistics_attempt, statistics_roster
from raflora.common.system.digests import digest_of_file
from raflora.common.transport.channel import Pem
from raflora.worker.agent.guard import policy
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.messages import MaskedTask, Task, TaskKind
from raflora.worker.agent.secure_aggregation import record
from raflora.worker.agent.secure_aggregation.secrets import (
    Secrets,
    agree_on_arrivals,
    agree_on_sharers,
    fix_vector,
    reveal_shares,
    share,
)
from raflora.worker.agent.secure_aggregation.shared_noise import check_distinct_keys
from raflora.worker.agent.secure_aggregation.vector import KeptTraining, masked_wide_words, write_vector
from raflora.worker.migrate import RETIRED_OF_MUON_PLAN
from raflora.worker.policy_config import SitePolicy

_VECTOR = "masked-update"
# The fields that members compare by the plan's digest. The roster or the offers cover what follows from others.
_COMPARED_IN_EVALUATION = ("method", "max_new_tokens", "match", "max_examples")
_COMPARED: tuple[str, ...] = (
    "learning_rate",
    "local_steps",
    "local_epochs",
    "batch_size",
    "weight_decay",
    "max_grad_norm",
)
_COMPARED += ("warmup_steps", "freezes_lora_A", "lora_dropout")
# Without core matrices, none of these can isolate a site: a frozen head is replaced by noise (vector.py).
_COMPARED_WITH_CORES = ("freezes_head", "muon_step", "skew_factor", "corrects_drift", "recipe_name")
_COMPARED_IN_CHAT = ("epoch_parts", "part_number", "omits_step_weights", "uses_adapter_muon")

log = structlog.get_logger()


@dataclass(frozen=True)
class Participant:
    """This site's view of one secure aggregation step."""

    state_dir: Path
    client_id: str
    tls_credentials: Pem | None  # TLS certificates; None: no TLS
    policy: SitePolicy
    task: Task
    asked: MaskedTask
    has_cores: bool = False  # the federation trains core matrices with the slices
    holdings: str = ""  # in an evaluation, the parts that this site offers after its plan
    clock: Callable[[], float] = time.time  # for the dates of the members' certificates
    freezes_token_layers: bool = False
    token_layers: frozenset[str] | None = None  # None: not known

    @property
    def attempt(self) -> Attempt:
        """The identifier of the sum: manifest, round and attempt."""
        if self.task.kind is TaskKind.STATISTICS:
            return statistics_attempt(self.task.manifest_digest, self.task.attempt)
        of = report_attempt if self.task.kind is TaskKind.EVALUATE else Attempt
        return of(self.task.manifest_digest, self.task.round, self.task.attempt)

    @cached_property
    def plan(self) -> str:
        """The digest of the training or evaluation plan, which must be the same for all members."""
        task = self.task
        if task.kind is TaskKind.EVALUATE:
            received = {name: getattr(task.evaluation, name) for name in _COMPARED_IN_EVALUATION}
        else:
            is_chat = task.kind is TaskKind.TRAIN and task.plan.recipe.is_chat
            names = _COMPARED + _COMPARED_WITH_CORES * (self.has_cores or is_chat) + _COMPARED_IN_CHAT * is_chat
            received = {name: getattr(task.plan, name) for name in names}
            received |= RETIRED_OF_MUON_PLAN if is_chat else {}
        received |= {"max_change": task.max_change, "discarded": task.discarded_rounds} if self.has_cores else {}
        received |= {} if task.continues_round is None else {"continues": True, "discarded": task.discarded_rounds}
        received |= {"skips": True} if task.kind is TaskKind.TRAIN and task.plan.skips_rounds else {}
        if (request := task.sum_request) is not None and task.kind is not TaskKind.EVALUATE:
            received |= {"sum": [request.query, sha256(request.whitening).hexdigest(), task.adapter.digest]}
        return sha256(json.dumps(received, sort_keys=True).encode()).hexdigest()

    def offer(
        self,
        update: str,
        num_examples: int,
        *,
        trained_cores: bool = True,
        has_loss: bool = True,
        noise: float = 0.0,
    ) -> bytes:
        """Return the public keys offered for this update. Raises PolicyRefused if the site was already in this sum."""
        kept = record.begin(self.state_dir, self.attempt, self.client_id, update)
        keys = public_of(kept.channel_key), public_of(kept.mask_key)
        plan = self.plan + self.holdings
        is_training = self.task.kind is TaskKind.TRAIN
        plan += OMITS_STEP_WEIGHTS * (is_training and self.task.plan.omits_step_weights)
        if is_training and self.task.sum_request is None:
            plan += KNOWS_TOKEN_LAYERS * (self.token_layers is not None)
            plan += FREEZES_TOKEN_LAYERS * self.freezes_token_layers
            plan += HAS_STEP_WEIGHTS * self.task.plan.has_step_weights
            plan += BALANCES_SITES * self.task.plan.balances_sites
        scaling = float(self.task.scaling)
        offer = Offer(*keys, num_examples, scaling, plan, has_cores=trained_cores, has_loss=has_loss)
        if noise:
            budget = self.policy.privacy
            offer = replace(offer, noise=noise, shares_noise=bool(budget and budget.shared_noise))
            if budget and budget.shared_noise and budget.require_consistency_round:
                offer = replace(offer, plan=plan + NEEDS_CONFIRMATION)
        tls_credentials = self.tls_credentials
        if tls_credentials is not None and tls_credentials.certificate is not None and tls_credentials.key is not None:
            if self.asked.offers_confirmation and self.task.kind is not TaskKind.EVALUATE:
                offer = replace(offer, plan=offer.plan + CONFIRMS)
            offer = sign_offer(offer, self.attempt, self.client_id, tls_credentials.certificate, tls_credentials.key)
        return offer.to_bytes()

    def share(self) -> bytes:
        """Return the Shamir shares of this site's secrets, encrypted for the members of the roster."""
        kept = share(self._kept, self.roster)
        record.keep(self.state_dir, kept)
        return kept.shares

    def vector(self, trained: KeptTraining) -> Path:
        """Write the masked vector and return its path. Its digest is stored durably before it can be sent."""
        kept = agree_on_sharers(self._kept, self.roster, self._sealed)
        target = self.state_dir / _VECTOR
        if self.task.kind is TaskKind.TRAIN:
            trained = replace(trained, omitted_modules=self._omitted_token_layers())
            # After an upgrade, the same changes may be rounded to other words.
            if kept.vector and target.exists() and digest_of_file(target) == kept.vector:
                return target
        if write_vector(target, trained, kept, self.roster, frozenset(self._sealed)):
            log.warning("this site's update changes far more than is usual and was clipped", round=self.task.round)
        return self._fixed(kept, target)

    def _omitted_token_layers(self) -> frozenset[str]:
        """Return the trained layers that the sum would not hide. Raises PolicyRefused if they cannot be left out."""
        roster = self.roster
        if roster.member(self.client_id).freezes_token_layers != self.freezes_token_layers:
            raise PolicyRefused("secure aggregation: the update was offered under another policy on token layers")
        if roster.sums_token_layers:
            return frozenset()
        exposed = [m.client_id for m in roster.members if not (m.freezes_token_layers or m.knows_token_layers)]
        if exposed and (self.freezes_token_layers or self.client_id in exposed):
            raise PolicyRefused(
                f"secure aggregation: too few sites train the token layers to hide those of {', '.join(exposed)}, "
                "which cannot leave them out; set policy.may_train_token_layers = false there"
            )
        if not self.freezes_token_layers:
            log.info("the token layers are left out, because too few sites train them", round=self.task.round)
        return self.token_layers or frozenset()

    def wide_vector(self, values: Numbers) -> Path:
        """Write the masked vector of head statistics and return its path, with the same guarantee as `vector`."""
        kept = agree_on_sharers(self._kept, self.roster, self._sealed)
        target = self.state_dir / _VECTOR
        content = masked_wide_words(values, kept, self.roster, frozenset(self._sealed), 0)
        target.unlink(missing_ok=True)
        target.write_bytes(content)
        return self._fixed(kept, target)

    def check_sharers(self) -> None:
        """Raise PolicyRefused if no vector may be masked for this roster and these sharers."""
        agree_on_sharers(self._kept, self.roster, self._sealed)

    def _fixed(self, kept: Secrets, target: Path) -> Path:
        record.keep(self.state_dir, fix_vector(kept, digest_of_file(target)))
        return target

    def confirmation(self) -> bytes:
        """Return this site's signature of the list of arrivals. It signs and unmasks no other list in this attempt."""
        key = self.tls_credentials and self.tls_credentials.key
        if not self.roster.is_confirmed or not key:
            raise InvalidRequest(f"round {self.task.round}: not all members have promised the consistency round")
        record.keep(self.state_dir, agree_on_arrivals(self._kept, self.roster, self._sealed, self._arrived))
        return sign_arrivals(self.roster, self._arrived, key)

    def opening(self) -> bytes:
        """Return the shares of the members' secrets that this site reveals for unmasking the sum."""
        confirmed_by = [
            member.client_id
            for member in self.asked.members
            if member.confirmation
            and has_confirmed(read_offer(member.keys, "a member"), member.confirmation, self.roster, self._arrived)
        ]
        kept, opening = reveal_shares(self._kept, self.roster, self._sealed, self._arrived, confirmed_by)
        record.keep(self.state_dir, kept)
        return opening.to_bytes()

    @property
    def secret(self) -> bytes:
        """A secret of this attempt that is never shared, not even if this site drops out."""
        return self._kept.channel_key

    @property
    def update(self) -> str:
        """The digest or checksum of the trained factors whose changes go into the sum."""
        return self._kept.update

    @cached_property
    def roster(self) -> Roster:
        """The validated members of the sum. Raises PolicyRefused for a disallowed member, or InvalidRequest."""
        members = []
        plans = []
        received = self.asked.members
        names = [member.client_id for member in received]
        is_list = names == sorted(set(names)) and 0 < len(names) <= MAX_MEMBERS
        if not is_list or any(member.lora_rank < 1 for member in received):
            raise InvalidRequest(f"round {self.task.round}: an invalid roster of {len(names)} members")
        authority = None if self.tls_credentials is None else self.tls_credentials.authority
        is_signed = self.tls_credentials is not None and self.tls_credentials.certificate is not None
        clock = None if self._kept.roster else self.clock
        for member in received:
            offer = read_offer(member.keys, f"member {member.client_id!r}")
            signer = signer_of(offer, self.attempt, member.client_id, authority, clock=clock)
            if signer is None and is_signed:
                raise PolicyRefused(f"secure aggregation: the keys of {member.client_id!r} are not signed")
            if not offer.plan.startswith(self.plan):
                kind = "evaluation" if self.task.kind is TaskKind.EVALUATE else "training"
                raise PolicyRefused(f"secure aggregation: {member.client_id!r} received a different {kind} plan")
            found = member_of(offer, member.client_id, member.lora_rank, signer)
            policy.check_partner(self.policy, found.organisation, found.key_digest)
            members.append(found)
            plans.append(offer.plan)
        check_distinct_keys(self.policy, members)
        if self.task.kind is TaskKind.EVALUATE:
            return report_roster(self.attempt, members, plans, self.asked.min_organisations)
        if self.task.kind is TaskKind.STATISTICS or self.task.sum_request is not None:
            return statistics_roster(self.attempt, members, self.asked.min_organisations)
        fewest = self.asked.min_organisations
        roster = training_roster(self.attempt, members, self.task.plan, fewest, has_cores=self.has_cores)
        return with_narrow_words(roster, self.task.transfer.change_bounds if self.task.transfer else ())

    @cached_property
    def _arrived(self) -> tuple[str, ...]:
        return tuple(member.client_id for member in self.asked.members if member.has_arrived)

    @cached_property
    def _sealed(self) -> Mapping[str, bytes]:
        return {member.client_id: member.sealed for member in self.asked.members if member.sealed}

    @cached_property
    def _kept(self) -> Secrets:
        kept = record.read(self.state_dir).present
        if kept is None or kept.attempt != self.attempt:
            raise PolicyRefused(f"secure aggregation in round {self.task.round}: this site no longer has its keys")
        return kept
