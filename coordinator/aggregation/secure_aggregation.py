"""The coordinator's side of secure aggregation: unmask the sum and add it to the global factors (raflora-factors).

Only sums are ever unmasked. A segment sent by too few organizations stays masked, and its rank indices keep their
previous directions.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from hashlib import sha256
from math import prod
from pathlib import Path
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from raflora.common.errors import CorruptTransfer, InvalidRequest
from raflora.common.lora.adapter import AdapterSpec, Array
from raflora.common.lora.codec import Layout, WireDtype, name_of_lora_A, name_of_lora_B, read_module, read_tensor
from raflora.common.secure_aggregation import crypto
from raflora.common.secure_aggregation.messages import RevealedShares, open_segments
from raflora.common.secure_aggregation.quantization import Numbers, from_words
from raflora.common.secure_aggregation.roster import Roster
from raflora.common.secure_aggregation.shamir import recover
from raflora.common.secure_aggregation.vectors import METERS, pieces_of, segment_words
from raflora.common.secure_aggregation.wide_sum import WideWords
from raflora.coordinator.aggregation.factor_means import apply_changes
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.methods.raflora import weight_rule
from raflora.coordinator.aggregation.momentum import Momentum
from raflora.coordinator.aggregation.report import Participation
from raflora.coordinator.aggregation.round import AggregationResult, assembled, blas

Word = TypeVar("Word", np.uint16, np.uint64)


@dataclass(frozen=True)
class MaskedInputs:
    """The messages and vectors that the members sent in one attempt."""

    roster: Roster
    seed_digests: Mapping[str, Sequence[bytes]]  # by client, for every client that shared its secrets
    vectors: Mapping[str, Path]  # by client, for every vector that arrived in time
    openings: Mapping[str, RevealedShares]  # by the client that revealed the shares


@dataclass(frozen=True)
class MaskedJob:
    """All inputs of a round's secure aggregation."""

    spec: AdapterSpec
    global_rank: int
    previous: Path  # the global adapter that the round started from, in float32
    options: MethodOptions
    levels: tuple[int, ...]
    inputs: MaskedInputs
    momentum: Momentum | None = None


@dataclass(frozen=True)
class MaskedSum:
    """The unmasked sum of a round's changes, by adapter tensor. Segments that stay masked contribute nothing."""

    changes: Mapping[str, Numbers] = field(repr=False)  # the owners' weighted mean change; zero where still masked
    cut: float  # the fraction of changes that were clipped to the limit
    train_loss: float | None  # None if no client reported a loss


def aggregate_masked(job: MaskedJob) -> tuple[AggregationResult, MaskedSum]:
    """Compute the next global adapter.

    Raises InvalidRequest if no segment may be unmasked, or CorruptTransfer if a revealed share is invalid.
    """
    with blas().limit(limits=1):
        mean = mean_change(job.inputs, job.spec, job.global_rank)
        layout = Layout(job.spec, job.global_rank, WireDtype.FLOAT32)
        arrived = [job.inputs.roster.member(client_id) for client_id in sorted(job.inputs.vectors)]
        ranks, examples = tuple(m.rank for m in arrived), tuple(m.num_examples for m in arrived)
        shrinkage = weight_rule(job.options)(ranks, examples, job.global_rank).updates.sum(axis=0)
        merged = {}
        for module in job.spec.modules:
            lora_A, lora_B = (mean.changes[name(module.name)] for name in (name_of_lora_A, name_of_lora_B))
            previous = read_module(job.previous, layout, module.name)
            merged[module.name] = apply_changes(previous, lora_B * shrinkage, shrinkage[:, None] * lora_A)
            if job.momentum is not None:
                merged[module.name] = job.momentum.on_module(module.name, merged[module.name], previous)
        tensors: dict[str, Array] = {}
        for tensor in job.spec.tensors:
            before = read_tensor(job.previous, layout, tensor.name)
            tensors[tensor.name] = (before + mean.changes[tensor.name].reshape(tensor.shape)).astype(np.float32)
            if job.momentum is not None:
                tensors[tensor.name] = job.momentum.on_tensor(tensor.name, tensors[tensor.name], before)
    return assembled(merged, tensors, Participation(ranks, examples, job.levels)), mean


def mean_change(inputs: MaskedInputs, spec: AdapterSpec, global_rank: int) -> MaskedSum:
    """Unmask and dequantize the sum. Raises the same errors as `aggregate_masked`."""
    roster, unmasking = inputs.roster, _Unmasking(inputs)
    _check_opens(inputs)
    changes = {tensor.name: np.zeros((1, prod(tensor.shape))) for tensor in spec.tensors}
    for module in spec.modules:
        changes[name_of_lora_A(module.name)] = np.zeros((global_rank, module.in_features))
        changes[name_of_lora_B(module.name)] = np.zeros((module.out_features, global_rank))
    offset, meters = 0, np.zeros(len(METERS))
    for segment, bounds in enumerate(roster.segments):
        count = segment_words(spec, bounds)
        if roster.opens(segment, inputs.vectors):
            words = unmasking.total(segment, offset, count, np.uint16)
            sent = sum(weight for name, weight in roster.weights(segment).items() if name in inputs.vectors)
            members, at = len(roster.members), 0
            for piece in pieces_of(spec, bounds):
                of_piece = words[at : at + piece.count]
                numbers = (
                    from_words(
                        of_piece, limit=roster.scaled_limit if piece.is_scaled else roster.limit, members=members
                    )
                    / sent
                )
                changes[piece.name][slice(*piece.rows), slice(*piece.columns)] = numbers.reshape(piece.shape)
                at += piece.count
            for place, limit in enumerate(METERS if segment == 0 else ()):
                meters[place] = from_words(words[at + place :][:1], limit=limit, members=members)[0] / sent
        offset += count
    cut, train_loss, reporting_weight = map(float, meters)
    return MaskedSum(changes, cut, train_loss / reporting_weight if reporting_weight > 0.0 else None)


def wide_total(inputs: MaskedInputs, count: int) -> WideWords:
    """Unmask a sum of head statistics with `count` words. Raises the same errors as `aggregate_masked`."""
    _check_opens(inputs)
    return _Unmasking(inputs).total(0, 0, count, np.uint64)


def _check_opens(inputs: MaskedInputs) -> None:
    roster = inputs.roster
    if not roster.opens(0, inputs.vectors):
        raise InvalidRequest(
            f"secure aggregation of {len(inputs.vectors)} clients: unmasking needs at least {roster.min_organisations} "
            "organizations, none with more than two thirds of the weight"
        )


class _Unmasking:
    """Recovers the secrets that remove the masks. One instance serves all segments."""

    def __init__(self, inputs: MaskedInputs) -> None:
        self._inputs = inputs
        self._roster = inputs.roster
        answers = sorted(inputs.openings.items())[: self._roster.threshold]
        self._answers = {self._roster.places[holder]: opening for holder, opening in answers}

    def total(self, segment: int, offset: int, count: int, word: type[Word]) -> NDArray[Word]:
        """Return the unmasked sum of one segment over its senders. It starts at word `offset` of every vector."""
        total = np.zeros(count, word)
        arrived = self._inputs.vectors
        for member in self._roster.owners(segment):
            if member.client_id not in arrived:
                continue
            total += np.memmap(arrived[member.client_id], f"<u{total.itemsize}", "r", offset * total.itemsize, (count,))
            crypto.MaskStream(self._seed(member.client_id, segment), segment).subtract_from(total)
            for lost, key in self._lost_keys.items():
                if self._roster.member(lost).rank < self._roster.segments[segment][1]:
                    continue
                pad = crypto.MaskStream(
                    crypto.derive_shared_key(key, member.mask_key, b"mask" + self._roster.digest), segment
                )
                if member.client_id < lost:  # the client with the smaller id added the pairwise mask
                    pad.subtract_from(total)
                else:
                    pad.add_to(total)
        return total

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
