"""The relay that validates, stores and forwards the messages between the members of a secure aggregation round.

The coordinator can read the public keys and the member list, but neither the secrets nor the update vectors.
docs/reference/protocol.md describes the exchange, and federation/masked_rounds.py decides when a step is complete.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import pairwise
from typing import Any

from raflora.common.errors import CorruptStore, InvalidRequest, ProtocolTooOld, UnknownBlob
from raflora.common.lora.codec import digest_of
from raflora.common.modes import Protection
from raflora.common.secure_aggregation.messages import Shares, read_offer, read_revealed_shares, read_shares
from raflora.common.secure_aggregation.report_roster import ReportRoster, read_holdings
from raflora.common.secure_aggregation.roster import MaskedStep, Roster, room_for_keys
from raflora.common.secure_aggregation.signatures import has_confirmed, signer_of
from raflora.common.secure_aggregation.wide_sum import WIDE_WORD_BYTES
from raflora.common.system.failpoints import reach
from raflora.coordinator.aggregation.clipping import describe_ranks
from raflora.coordinator.federation.requests import AbortRound, AnswerStep, Outcome, PublishSums, SubmitEvaluation
from raflora.coordinator.federation.rounds import Kind, OpenRound, SecureSum
from raflora.coordinator.federation.state import Client, Phase, State
from raflora.coordinator.federation.transitions.masked_rounds import is_masked
from raflora.coordinator.identity.caller import current_caller
from raflora.coordinator.initialization import CoordinatorContext
from raflora.coordinator.secure_aggregation.roster import (
    arrived_of,
    attempt_of,
    check_offer,
    offer_of,
    roster_of,
    sharers_of,
    shares_of,
)
from raflora.coordinator.stores.blobs import BlobStore


@dataclass(frozen=True)
class RelayedMessage:
    """The data about one member that is relayed to a client (raflora.v1.MaskedMember)."""

    client_id: str
    lora_rank: int
    keys: bytes  # the member's public keys, exactly as sent
    sealed: bytes = b""  # the member's secret shares, encrypted for the recipient; empty if not available
    has_arrived: bool = False  # whether the member's masked update arrived; set once the list of updates is fixed
    confirmation: bytes = b""  # the member's signature of that list; empty if not available


@dataclass(frozen=True)
class MaskedTask:
    """The secure aggregation part of a task."""

    step: MaskedStep
    min_organisations: int
    relayed_messages: tuple[RelayedMessage, ...] = ()  # one per member, once the roster is fixed
    offers_confirmation: bool = False  # the client is to promise the consistency round with its keys


class MaskedRounds:
    """The relay that assigns secure aggregation steps to clients and accepts their answers."""

    def __init__(
        self,
        context: CoordinatorContext,
        known_member: Callable[[str, str], Awaitable[Client]],
        check_examples: Callable[[str, int], None],
    ) -> None:
        """Create the relay. `check_examples` must raise TooManyExamples for a weight above the client's limit."""
        self._context = context
        self._known_member = known_member
        self._check_examples = check_examples
        self._cache: _MessageCache | None = None  # for the open round

    async def check_stored_offers(self) -> None:
        """Abort the open round if it holds an offer that would be refused today. Call this before any task."""
        state = self._context.engine.state
        opened = state.open
        if opened is None or state.phase is Phase.AGGREGATING:  # the merge checks the offers itself
            return
        try:
            for part in opened.assignments:
                if part.keys:
                    offer = await self._context.on_disk(offer_of, part, self._context.blobs)
                    check_offer(self._context.known_manifest, opened, offer, f"client {part.client_id!r}")
        except ProtocolTooOld as error:
            await self._context.engine.submit(AbortRound(opened.number, str(error)))
        except UnknownBlob, CorruptStore:
            pass  # the step that needs this offer reports it

    async def task(self, opened: OpenRound, client_id: str) -> MaskedTask | None:
        """Return the client's secure aggregation task, or None if the round does not use secure aggregation."""
        state = self._context.engine.state
        manifest = self._context.known_manifest
        if not is_masked(state.known_rules, opened):
            return None
        task = MaskedTask(opened.step, manifest.aggregation.min_organisations)
        if opened.step is MaskedStep.WORK:
            return replace(task, offers_confirmation=_has_shared_noise(state, opened))
        cache = self._cache_for(opened)
        relayed_messages = await asyncio.to_thread(cache.relayed_messages, client_id, opened)  # also loads the roster
        if isinstance(cache.roster, ReportRoster) and not cache.roster.parts:
            nothing = SecureSum(cache.roster.withheld(()))
            await self._context.engine.submit(PublishSums(opened.number, opened.attempt, nothing))
            return None
        if not cache.roster.opens(0, cache.roster.places):
            reason = (
                f"its {len(relayed_messages)} sites belong to too few organizations for secure aggregation: "
                f"let more join, at least {task.min_organisations} are required"
            )
            await self._context.engine.submit(AbortRound(opened.number, reason))
            return None
        return replace(task, relayed_messages=relayed_messages)

    async def answer(self, request: AnswerStep, enrol_key: str, content: bytes) -> Outcome:
        """Validate, store and record an answer. The digest of `request` is computed here from `content`."""
        client = await self._known_member(request.client_id, enrol_key)
        state = self._context.engine.state
        opened = state.open
        part = state.takeable_by(request.client_id)
        request = replace(request, digest=digest_of(content))
        with self._context.pinned(request.digest):
            # An unexpected answer is not stored. The engine determines its outcome.
            is_asked = part is not None and part.step is request.step and part.lease_token
            if opened is not None and is_asked and request.of_evaluation == (opened.kind is Kind.EVALUATE):
                await self._context.on_disk(self._store_answer, request, content, opened, client)
                reach("step.stored")
                if request.step is MaskedStep.WORK:
                    request = replace(request, confirms=read_offer(content, client.client_id).confirms)
            outcome = (await self._context.engine.submit(request)).outcome
        reach("step.recorded")
        return outcome

    async def with_keys(
        self,
        request: SubmitEvaluation,
        enrol_key: str,
        content: bytes,
        submit: Callable[[SubmitEvaluation], Awaitable[Outcome]],
    ) -> Outcome:
        """Validate and store the keys that come with an evaluation, and then submit it."""
        client = await self._known_member(request.client_id, enrol_key)
        state = self._context.engine.state
        digest = digest_of(content)
        with self._context.pinned(digest):
            if (opened := state.open_as(Kind.EVALUATE, request.number, request.attempt)) is None:
                return Outcome.STALE
            if opened.step is MaskedStep.WORK and state.takeable_by(client.client_id):
                step = AnswerStep(
                    client.client_id, request.lease_token, opened.number, opened.attempt, opened.step, digest
                )
                await self._context.on_disk(self._store_answer, step, content, opened, client)
            return await submit(replace(request, keys=digest))

    def warnings(self, organisation_of: Callable[[str], str]) -> list[str]:
        """Return a warning for each rank partition that has too few organizations for its sum to be unmasked."""
        state = self._context.engine.state
        config = self._context.config.aggregation
        found: list[str] = []
        if not config.protection.is_masked or self._context.config.adapter.core:  # no site then trains such ranks
            return found
        for low, high in pairwise((0, *state.rank_levels)):
            owners = {organisation_of(c.client_id) for c in state.enrolled_to_train if c.rank >= high}
            if 0 < len(owners) < config.min_organisations <= len(state.enrolled_to_train):
                found.append(too_few_organizations_warning(low, high, len(owners), config.min_organisations))
        return found

    def _store_answer(self, request: AnswerStep, content: bytes, opened: OpenRound, client: Client) -> None:
        """Validate and store an answer in a single thread call, because all members answer at about the same time."""
        self._check(request, content, opened, client)
        self._context.blobs.put(content)

    def _check(self, request: AnswerStep, content: bytes, opened: OpenRound, client: Client) -> None:
        """Raise InvalidRequest if the other members or the unmasking could not use this answer."""
        whose = f"client {request.client_id!r}, round {request.number}"
        if request.step is MaskedStep.WORK:
            offer = read_offer(content, whose)
            check_offer(self._context.known_manifest, opened, offer, whose)
            if not 1 <= offer.num_examples <= client.profile.num_examples:
                joined = client.profile.num_examples
                raise InvalidRequest(f"{whose}: num_examples {offer.num_examples}, but it joined with {joined}")
            self._check_examples(client.client_id, offer.num_examples)
            others = len(opened.assignments)
            ranks = len({part.rank for part in opened.assignments})
            ranks = len(read_holdings(offer.plan, whose)) if opened.kind is Kind.EVALUATE else ranks
            if len(content) > (room := room_for_keys(others, ranks)):
                raise InvalidRequest(
                    f"{whose}: keys and certificate take {len(content)} bytes, but a round of {others} sites allows "
                    f"{room} per site: use shorter (elliptic-curve) certificates or a smaller rounds.fraction"
                )
            attempt = attempt_of(self._context.known_manifest, opened)
            signer = signer_of(offer, attempt, client.client_id)
            caller = current_caller()
            # For example, a certificate from another CA, which the other members would reject.
            if caller is not None and (signer is None or signer.key_digest != caller.certificate.key_digest):
                raise InvalidRequest(f"{whose}: the keys are not signed with the certificate that the client presents")
            return
        roster = self._cache_for(opened).roster
        if request.step is MaskedStep.SHARE:
            read_shares(content, roster, roster.member(request.client_id))
        elif request.step is MaskedStep.MASK and isinstance(roster, ReportRoster):
            if len(content) != (size := WIDE_WORD_BYTES * sum(part.size for part in roster.parts)):
                raise InvalidRequest(f"{whose}: a masked report of {len(content)} bytes; expected {size}")
        elif request.step is MaskedStep.CONFIRM:
            part = opened.assignment_of(request.client_id)
            if not part or not has_confirmed(offer_of(part, self._context.blobs), content, roster, arrived_of(opened)):
                raise InvalidRequest(f"{whose}: not its signature of the list of updates that have arrived")
        else:
            read_revealed_shares(content, roster, sharers_of(opened), arrived_of(opened), whose)

    def _cache_for(self, opened: OpenRound) -> _MessageCache:
        """Return the round's message cache, which is shared because all members ask at about the same time."""
        parts = tuple((opened.number, opened.attempt, part.client_id, part.keys) for part in opened.assignments)
        if self._cache is None or self._cache.of != parts:
            manifest = self._context.known_manifest
            blobs = self._context.blobs
            head = self._context.engine.state.head
            self._cache = _MessageCache(parts, partial(roster_of, manifest, opened, blobs, head), blobs)
        return self._cache


class _MessageCache:
    """A lazily filled cache of the messages that one roster's members have sent each other."""

    def __init__(self, of: tuple[Any, ...], read_roster: Callable[[], Roster], blobs: BlobStore) -> None:
        self.of = of
        self._read_roster = read_roster
        self._blobs = blobs
        self._contents: dict[str, bytes] = {}
        self._shares: dict[str, Shares] = {}

    @cached_property
    def roster(self) -> Roster:
        """The round's roster, read on first access."""
        return self._read_roster()

    def relayed_messages(self, client_id: str, opened: OpenRound) -> tuple[RelayedMessage, ...]:
        """Return all messages for this client. Blocking."""
        roster = self.roster
        relayed_messages = []
        for part in opened.assignments:
            if not part.keys:
                continue
            relayed = RelayedMessage(part.client_id, part.rank, self._content(part.keys))
            if opened.step is not MaskedStep.SHARE and part.shares:
                if part.shares not in self._shares:
                    self._shares[part.shares] = shares_of(part, roster, self._blobs)
                sealed = self._shares[part.shares].sealed[client_id]
                has_arrived = opened.step.is_unmasking and part.update is not None
                relayed = replace(relayed, sealed=sealed, has_arrived=has_arrived)
            if opened.step is MaskedStep.OPEN and part.confirmation:
                relayed = replace(relayed, confirmation=self._content(part.confirmation))
            relayed_messages.append(relayed)
        return tuple(relayed_messages)

    def _content(self, digest: str) -> bytes:
        if digest not in self._contents:
            self._contents[digest] = self._blobs.open(digest).read_bytes()
        return self._contents[digest]


def _has_shared_noise(state: State, opened: OpenRound) -> bool:
    """Return whether a client of this round relies on the noise of the others. Test counts get the whole noise."""
    claims = (state.clients[part.client_id].profile.privacy for part in opened.assignments)
    is_noised = state.known_rules.protection is Protection.PRIVATE and opened.kind is not Kind.EVALUATE
    return is_noised and any(claim and claim.shares_noise for claim in claims)


def too_few_organizations_warning(low: int, high: int, owners: int, fewest: int) -> str:
    """Return the warning for a rank partition, indices `low` up to `high`, that too few organizations can train."""
    ranks = describe_ranks(low, high)
    whose = "one organization trains" if owners == 1 else f"{owners} organizations train"
    return (
        f"{ranks}: {whose} them, but secure aggregation needs at least {fewest}, so nothing is learned there; let "
        "more sites train them, or lower these sites' rank"
    )
