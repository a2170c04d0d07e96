"""What the members of a masked round send each other through the coordinator: checked, kept, and handed on.

The coordinator is a letter box here: it can read the keys and who takes part, and of secrets and vectors nothing.
docs/protocol.md has the exchange, federation/masked_rounds.py when a step is over.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import pairwise
from typing import Any

from raflora.common.errors import InvalidRequest
from raflora.common.lora.codec import digest_of
from raflora.common.secure_aggregation.messages import Shares, read_offer, read_opening, read_shares
from raflora.common.secure_aggregation.roster import MaskedStep, Roster, room_for_keys
from raflora.common.secure_aggregation.signatures import signer_of
from raflora.common.system.failpoints import reach
from raflora.coordinator.federation.masked_rounds import is_masked
from raflora.coordinator.federation.requests import AbortRound, AnswerStep, Outcome
from raflora.coordinator.federation.rounds import OpenRound
from raflora.coordinator.federation.state import Client
from raflora.coordinator.identity.caller import present_caller
from raflora.coordinator.initialization import CoordinatorContext
from raflora.coordinator.secure_aggregation.roster import arrived_of, attempt_of, roster_of, sharers_of, shares_of
from raflora.coordinator.stores.blobs import BlobStore


@dataclass(frozen=True)
class Letter:
    """What a client is told of one member."""

    client_id: str
    rank: int
    offer: bytes  # its keys, as it sent them
    sealed: bytes = b""  # its secrets' shares for the reader; empty: not yet, or it has shared none
    has_arrived: bool = False  # its vector, once the list of them is fixed


@dataclass(frozen=True)
class MaskedTask:
    """What a task of a masked round asks for."""

    step: MaskedStep
    min_organisations: int
    letters: tuple[Letter, ...] = ()  # of the whole roster, once it is fixed


class MaskedRounds:
    """Hands out the steps, and takes the answers in."""

    def __init__(
        self,
        foundation: CoordinatorContext,
        known_member: Callable[[str, str], Awaitable[Client]],
        check_examples: Callable[[str, int], None],
    ) -> None:
        """`check_examples` raises TooManyExamples for a weight that this client may not have."""
        self._foundation = foundation
        self._known_member = known_member
        self._check_examples = check_examples
        self._mail: _Mail | None = None  # of the open round

    async def task(self, opened: OpenRound, client_id: str) -> MaskedTask | None:
        """What this client is asked for; None where rounds are not masked."""
        state, manifest = self._foundation.engine.state, self._foundation.known_manifest
        if not is_masked(state.known_rules, opened):
            return None
        task = MaskedTask(opened.step, manifest.aggregation.min_organisations)
        if opened.step is MaskedStep.WORK:
            return task
        mail = self._mail_of(opened)
        letters = await asyncio.to_thread(mail.letters, client_id, opened)  # which reads the roster, too
        if not mail.roster.opens(0, mail.roster.places):
            reason = (
                f"its {len(letters)} sites are of too few organisations for a masked sum: let in more, "
                f"{task.min_organisations} are the least"
            )
            await self._foundation.engine.submit(AbortRound(opened.number, reason))
            return None
        return replace(task, letters=letters)

    async def answer(self, request: AnswerStep, enrol_key: str, content: bytes) -> Outcome:
        """Checks an answer, makes it durable and records it. `request` has no digest yet."""
        client = await self._known_member(request.client_id, enrol_key)
        state = self._foundation.engine.state
        opened, part = state.open, state.takeable_by(request.client_id)
        request = replace(request, digest=digest_of(content))
        with self._foundation.pinned(request.digest):
            # What nobody waits for is not kept; the engine says what it is.
            if opened is not None and part is not None and part.step is request.step and part.lease_token:
                await self._foundation.on_disk(self._take, request, content, opened, client)
                reach("step.stored")
            outcome = (await self._foundation.engine.submit(request)).outcome
        reach("step.recorded")
        return outcome

    def warnings(self, organisation_of: Callable[[str], str]) -> list[str]:
        """The rank partitions whose sums are never opened with the clients that are there."""
        state, config = self._foundation.engine.state, self._foundation.config.aggregation
        found: list[str] = []
        if not config.masked:
            return found
        for low, high in pairwise((0, *state.rank_levels)):
            owners = {organisation_of(c.client_id) for c in state.enrolled_to_train if c.rank >= high}
            if 0 < len(owners) < config.min_organisations <= len(state.enrolled_to_train):
                found.append(never_opened(low, high, len(owners), config.min_organisations))
        return found

    def _take(self, request: AnswerStep, content: bytes, opened: OpenRound, client: Client) -> None:
        """Checks and keeps it: one turn of a thread, for all members answer in the same moment."""
        self._check(request, content, opened, client)
        self._foundation.blobs.put(content)

    def _check(self, request: AnswerStep, content: bytes, opened: OpenRound, client: Client) -> None:
        """Raises InvalidRequest for an answer that the others, or the sum, could do nothing with."""
        whose = f"client {request.client_id!r}, round {request.number}"
        if request.step is MaskedStep.WORK:
            offer = read_offer(content, whose)
            if not 1 <= offer.num_examples <= client.profile.num_examples:
                joined = client.profile.num_examples
                raise InvalidRequest(f"{whose}: num_examples {offer.num_examples}, but it joined with {joined}")
            self._check_examples(client.client_id, offer.num_examples)
            others, ranks = len(opened.assignments), len({part.rank for part in opened.assignments})
            if len(content) > (room := room_for_keys(others, ranks)):
                raise InvalidRequest(
                    f"{whose}: keys and certificate of {len(content)} bytes; a round of {others} sites has room for "
                    f"{room} of each: shorter certificates (of elliptic curves) help, or a smaller rounds.fraction"
                )
            attempt = attempt_of(self._foundation.known_manifest, opened)
            signer, caller = signer_of(offer, attempt, client.client_id), present_caller()
            # Of another authority, say, which the other members would not take.
            if caller is not None and (signer is None or signer.key_digest != caller.certificate.key_digest):
                raise InvalidRequest(f"{whose}: keys that are not signed with the certificate that it shows")
            return
        roster = self._mail_of(opened).roster
        if request.step is MaskedStep.SHARE:
            read_shares(content, roster, roster.member(request.client_id))
        else:
            read_opening(content, roster, sharers_of(opened), arrived_of(opened), whose)

    def _mail_of(self, opened: OpenRound) -> "_Mail":
        """Read once for all members, who ask in the same moment."""
        parts = tuple((opened.number, opened.attempt, part.client_id, part.keys) for part in opened.assignments)
        if self._mail is None or self._mail.of != parts:
            manifest, blobs = self._foundation.known_manifest, self._foundation.blobs
            self._mail = _Mail(parts, partial(roster_of, manifest, opened, blobs), blobs)
        return self._mail


class _Mail:
    """What one roster's members have sent each other, as far as it was asked for."""

    def __init__(self, of: tuple[Any, ...], read_roster: Callable[[], Roster], blobs: BlobStore) -> None:
        self.of = of
        self._read_roster = read_roster
        self._blobs = blobs
        self._keys: dict[str, bytes] = {}
        self._shares: dict[str, Shares] = {}

    @cached_property
    def roster(self) -> Roster:
        """Who they are."""
        return self._read_roster()

    def letters(self, client_id: str, opened: OpenRound) -> tuple[Letter, ...]:
        """All that is for this client. Blocking."""
        roster, letters = self.roster, []
        for part in opened.assignments:
            if not part.keys:
                continue
            if part.keys not in self._keys:
                self._keys[part.keys] = self._blobs.open(part.keys).read_bytes()
            letter = Letter(part.client_id, part.rank, self._keys[part.keys])
            if opened.step is not MaskedStep.SHARE and part.shares:
                if part.shares not in self._shares:
                    self._shares[part.shares] = shares_of(part, roster, self._blobs)
                sealed = self._shares[part.shares].sealed[client_id]
                has_arrived = opened.step is MaskedStep.OPEN and part.update is not None
                letter = replace(letter, sealed=sealed, has_arrived=has_arrived)
            letters.append(letter)
        return tuple(letters)


def never_opened(low: int, high: int, owners: int, fewest: int) -> str:
    """What becomes of a rank partition that too few organisations can train; indices from `low`, up to `high`."""
    ranks = f"rank {high}" if high == low + 1 else f"ranks {low + 1}-{high}"
    whose = "one organisation trains" if owners == 1 else f"{owners} organisations train"
    return (
        f"{ranks}: {whose} them, and no masked sum of fewer than {fewest} is opened, so nothing is learnt there; let "
        "more sites train them, or lower the rank of these"
    )
