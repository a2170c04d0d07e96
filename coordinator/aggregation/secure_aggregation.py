"""The coordinator's side of secure aggregation: unmask the sum, and make it the input of the merge (merge.py).

Only sums are ever unmasked. A segment sent by too few organizations stays masked, and its rank indices keep their
previous directions. Core matrices are in the first segment, to which every site contributes.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from hashlib import sha256
from math import hypot, inf, prod
from pathlib import Path
from typing import cast

import numpy as np
from numpy.typing import NDArray

from raflora.common.errors import CorruptTransfer, InvalidRequest
from raflora.common.lora.adapter import CORE, AdapterSpec, Array, Factors
from raflora.common.lora.codec import name_of_lora_A, name_of_lora_B
from raflora.common.lora.core_matrix import name_of_core, slice_core_names
from raflora.common.recipe.families import layer_factor
from raflora.common.secure_aggregation import crypto
from raflora.common.secure_aggregation.messages import RevealedShares, open_segments
from raflora.common.secure_aggregation.narrow_words import MAX_BOUND, MIN_BOUND, headroom_of, rounding_error
from raflora.common.secure_aggregation.quantization import Words, from_words
from raflora.common.secure_aggregation.roster import Member, Roster
from raflora.common.secure_aggregation.shamir import recover
from raflora.common.secure_aggregation.vectors import METERS, pieces_of, segment_words
from raflora.common.secure_aggregation.wide_sum import WideWords
from raflora.common.system.threads import in_threads
from raflora.coordinator.aggregation.clipping import Clipping
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.merge import AggregationResult
from raflora.coordinator.aggregation.report import Participation
from raflora.coordinator.aggregation.summed_changes import SummedChanges, SummedPiece
from raflora.coordinator.aggregation.terms import ModuleRound

_UNMASKED_WORDS = 1 << 19  # in one job; a whole number of AES blocks


@dataclass(frozen=True)
class MaskedInputs:
    """The messages and vectors that the members sent in one attempt."""

    roster: Roster
    seed_digests: Mapping[str, Sequence[bytes]]  # by client, for every client that shared its secrets
    vectors: Mapping[str, Path]  # by client, for every vector that arrived in time
    openings: Mapping[str, RevealedShares]  # by the client that revealed the shares


@dataclass(frozen=True)
class MaskedSum:
    """The unmasked sum of a round's changes, by adapter tensor. Segments that stay masked contribute nothing."""

    changes: Mapping[str, Matrix] = field(repr=False)  # the owners' weighted mean change; zero where still masked
    cut: float  # the fraction of changes that were clipped to the limit
    train_loss: float | None  # None if no client reported a loss
    members: tuple[Member, ...] = ()  # whose changes it holds
    lacks_cores: bool = False  # the federation has core matrices, but too few organizations trained theirs
    change_bounds: tuple[float, ...] = ()  # as in ReplicaRecord
    is_coarse: bool = False  # so little weight arrived that the rounding of narrow words may exceed the changes

    @property
    def has_cores(self) -> bool:
        """Whether the sum holds core matrices beside the factors."""
        return any(name_of_lora_A(name.removesuffix(CORE)) in self.changes for name in self.changes)

    def module(self, name: str, started: Factors) -> ModuleRound:
        """See RoundInputs."""
        names = name_of_lora_A(name), name_of_lora_B(name)
        mean = Factors(*(np.asarray(self.changes[each], np.float32) for each in names))
        summed = self.changes.get(name_of_core(name))
        core = None if summed is None else summed.reshape(started.rank, -1).astype(np.float32)
        sites = self.participation(())
        return ModuleRound(started, sites.ranks, sites.num_examples, read_mean=lambda: mean, core=core)

    def tensor(self, name: str, previous: Array) -> Array:
        """See RoundInputs."""
        return cast(Array, (previous + self.changes[name].reshape(previous.shape)).astype(np.float32))

    def only(self, module: str) -> MaskedSum:
        """See RoundInputs."""
        return replace(self, changes=self.changes.only(module)) if isinstance(self.changes, SummedChanges) else self

    def participation(self, levels: tuple[int, ...]) -> Participation:
        """See RoundInputs."""
        ranks = tuple(member.rank for member in self.members)
        num_examples = tuple(member.num_examples for member in self.members)
        return Participation(ranks, num_examples, levels, self.has_cores and not self.lacks_cores)

    def annotated(self, result: AggregationResult) -> AggregationResult:
        """See RoundInputs."""
        clipping = Clipping(clipped_share=self.cut)
        report = replace(result.report, clipping=clipping, lacks_cores=self.lacks_cores, has_coarse_sum=self.is_coarse)
        return replace(result, report=report, change_bounds=self.change_bounds)

    def blame(self, module: ModuleRound) -> str:  # noqa: ARG002
        """See RoundInputs."""
        return "secure aggregation hides whose update is the largest"


def mean_change(inputs: MaskedInputs, spec: AdapterSpec, global_rank: int) -> MaskedSum:
    """Unmask and dequantize the sum.

    Raises InvalidRequest if no segment may be unmasked, or CorruptTransfer if a revealed share is invalid.
    """
    total = partial(_Unmasking(inputs).total, word=np.uint16)
    return dequantized(inputs.roster, inputs.vectors, total, spec, global_rank)


def dequantized(
    roster: Roster,
    arrived: Collection[str],
    total: Callable[[int, int, int], Words],
    spec: AdapterSpec,
    global_rank: int,
) -> MaskedSum:
    """Return the mean changes. `total` returns the sum of a segment, given its index, offset and number of words."""
    _check_opens(roster, arrived)
    cores = slice_core_names((m.name for m in spec.modules), (t.name for t in spec.tensors))
    changes = {tensor.name: np.zeros((1, prod(tensor.shape))) for tensor in spec.tensors}
    factors: list[SummedPiece] = []
    of_cores = sum(weight for name, weight in roster.core_weights.items() if name in arrived) or inf
    offset = 0
    meters = np.zeros(len(METERS))
    members = len(roster.members)
    is_narrow = bool(roster.change_bounds)
    for segment, bounds in enumerate(roster.segments):
        count = segment_words(spec, bounds, is_narrow=is_narrow)
        if roster.opens(segment, arrived):
            words = total(segment, offset, count)
            at = 0
            sent = sum(weight for name, weight in roster.weights(segment).items() if name in arrived)
            for piece in pieces_of(spec, bounds):
                size = piece.num_words(is_narrow=is_narrow)
                if piece.is_factor:
                    factors.append(SummedPiece(piece, words[at : at + size], roster, segment, sent))
                else:
                    is_core = piece.name in cores
                    limit = roster.core_limit * layer_factor(piece.name) if is_core else roster.limit
                    summed = from_words(words[at : at + size], limit=limit, members=members)
                    changes[piece.name][:] = summed / (of_cores if is_core else sent)
                at += size
            for place, limit in enumerate(METERS if segment == 0 else ()):
                meters[place] = from_words(words[at + place :][:1], limit=limit, members=members)[0]
        offset += count
    cut, train_loss, reporting_weight = map(float, meters)
    loss = train_loss / reporting_weight if reporting_weight > 0.0 else None
    cut /= sum(roster.clipping_weights[name] for name in arrived)
    lacks_cores = bool(cores) and of_cores == inf
    next_bounds = _next_bounds(roster, arrived, factors)
    is_coarse = is_narrow and any(rounding_error(each, members) > 1 for each in _open_weights(roster, arrived).values())
    senders = tuple(map(roster.member, sorted(arrived)))
    return MaskedSum(
        SummedChanges.of(changes, factors, global_rank), cut, loss, senders, lacks_cores, next_bounds, is_coarse
    )


def _next_bounds(roster: Roster, arrived: Collection[str], factors: Sequence[SummedPiece]) -> tuple[float, ...]:
    """Return the bounds for the next round's narrow words, from the sum alone. Empty if they are out of range."""
    longest = [0.0, 0.0]
    # A mean of unrelated changes is shorter than they are.
    shortening = {segment: hypot(*each) / sum(each) for segment, each in _open_weights(roster, arrived).items()}
    lengths = in_threads(SummedPiece.length, factors, num_values=sum(each.piece.count for each in factors))
    for each, length in zip(factors, lengths, strict=True):
        longest[each.piece.is_scaled] = max(longest[each.piece.is_scaled], length / shortening[each.segment])
    bounds = tuple(length and headroom_of(len(roster.members)) * length / roster.limit for length in longest)
    return bounds if all(MIN_BOUND <= bound <= MAX_BOUND for bound in bounds) else ()


def _open_weights(roster: Roster, arrived: Collection[str]) -> dict[int, list[float]]:
    """Return the senders' weights for each segment that is unmasked."""
    return {
        segment: [weight for name, weight in roster.weights(segment).items() if name in arrived]
        for segment in range(len(roster.segments))
        if roster.opens(segment, arrived)
    }


def wide_total(inputs: MaskedInputs, count: int) -> WideWords:
    """Unmask a sum of head statistics with `count` words. Raises the same errors as `mean_change`."""
    _check_opens(inputs.roster, inputs.vectors)
    return _Unmasking(inputs).total(0, 0, count, np.uint64)


def wide_totals(inputs: MaskedInputs, sizes: Sequence[int]) -> dict[int, WideWords]:
    """Unmask those segments of a 64-bit sum that may be unmasked, given the number of words in each."""
    unmasking = _Unmasking(inputs)
    opened = (n for n in range(len(sizes)) if inputs.roster.opens(n, inputs.vectors))
    return {n: unmasking.total(n, sum(sizes[:n]), sizes[n], np.uint64) for n in opened}


def _check_opens(roster: Roster, arrived: Collection[str]) -> None:
    if not roster.opens(0, arrived):
        raise InvalidRequest(
            f"secure aggregation of {len(arrived)} clients: unmasking needs at least {roster.min_organisations} "
            "organizations, none with more than two thirds of the weight"
        )


class _Unmasking:
    """Recovers the secrets that remove the masks. One instance serves all segments."""

    def __init__(self, inputs: MaskedInputs) -> None:
        self._inputs = inputs
        self._roster = inputs.roster
        answers = sorted(inputs.openings.items())[: self._roster.threshold]
        self._answers = {self._roster.places[holder]: opening for holder, opening in answers}

    def total[Word: (np.uint16, np.uint64)](
        self, segment: int, offset: int, count: int, word: type[Word]
    ) -> NDArray[Word]:
        """Return the unmasked sum of one segment over its senders. It starts at word `offset` of every vector."""
        total = np.zeros(count, word)
        arrived = self._inputs.vectors
        senders = [member for member in self._roster.owners(segment) if member.client_id in arrived]
        masks = [mask for member in senders for mask in self._masks(member, segment)]

        def unmask(start: int) -> None:
            part = total[start : start + _UNMASKED_WORDS]
            size = total.itemsize
            for member in senders:
                part += np.memmap(arrived[member.client_id], f"<u{size}", "r", (offset + start) * size, part.shape)
            for seed, was_added in masks:
                stream = crypto.MaskStream(seed, segment, first_block=start * size // crypto.BLOCK_BYTES)
                (stream.subtract_from if was_added else stream.add_to)(part)

        list(in_threads(unmask, range(0, count, _UNMASKED_WORDS), num_values=count))
        return total

    def _masks(self, member: Member, segment: int) -> Iterator[tuple[bytes, bool]]:
        """Yield the seed of each of a sender's masks that does not cancel, and whether the sender added it."""
        yield self._seed(member.client_id, segment), True
        for lost, key in self._lost_keys.items():
            if self._roster.member(lost).rank >= self._roster.segments[segment][1]:
                seed = crypto.derive_shared_key(key, member.mask_key, b"mask" + self._roster.digest)
                yield seed, member.client_id < lost

    @cached_property
    def _lost_keys(self) -> Mapping[str, bytes]:
        """The mask keys of the clients that shared their secrets but whose vectors never arrived."""
        lost = sorted(set(self._inputs.seed_digests) - set(self._inputs.vectors))
        keys = {client_id: self._secret(client_id, 0) for client_id in lost}
        for client_id, key in keys.items():
            if crypto.public_of(key) != self._roster.member(client_id).mask_key:
                raise _false_share(client_id)
        return keys

    def _seed(self, client_id: str, segment: int) -> bytes:
        place = open_segments(self._roster, client_id, self._inputs.vectors).index(segment)
        seed = self._secret(client_id, place)
        if sha256(seed).digest() != self._inputs.seed_digests[client_id][segment]:
            raise _false_share(client_id)
        return seed

    def _secret(self, client_id: str, place: int) -> bytes:
        return recover({holder: opening.shares[client_id][place] for holder, opening in self._answers.items()})


def _false_share(client_id: str) -> CorruptTransfer:
    return CorruptTransfer(f"secure aggregation: the revealed shares of {client_id}'s secret are inconsistent")
