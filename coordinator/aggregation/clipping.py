"""Clipping: who changed the adapter much further than the others of a round is taken back to what is usual.

So that a broken site (a rate a thousand times too high, damaged memory) cannot ruin what all have trained. For client k
and rank partition p, with d the root mean square of its changes in learning rates and s its number of steps:

    kept_kp = 1 if d_kp <= times usual_k, else usual_k / d_kp        update = slice + kept_kp (update - slice)
    usual_k = median over the others j of d_j max(1, s_k / s_j), and of pace s_k as if it were one more of them

The pace, in learning rates a step, is what the round before has shown. In the first round it is 1, the most that AdamW
moves a number: so a lone client and a lone owner of a partition have a bound, and half of the clients must be broken
alike to lift it. What is trained beside LoRA factors, cores too, is a partition of its own. Where nobody is clipped
the merge is, to the bit, what it would be without.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from raflora.common.lora.adapter import Array, Factors
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.updates import Part

Span: TypeAlias = tuple[int, int]  # of rank indices: low (inclusive) to high (exclusive)

BESIDE: Span = (0, 0)  # no rank index: what is trained beside LoRA factors
_FIRST_PACE = 1.0


@dataclass(frozen=True)
class ChangeRule:
    """How far a client may go in this round."""

    times: float  # the others' change
    learning_rate: float
    pace: float = _FIRST_PACE


@dataclass(frozen=True)
class Clipped:
    """A part of a client's update that was taken back."""

    client_id: str
    low: int  # the rank partition; both 0: what is trained beside LoRA factors
    high: int
    times: float  # how far it went, as a multiple of what is usual

    @property
    def words(self) -> str:
        """The part, for people."""
        if self.high == 0:
            return "what is trained beside LoRA"
        return f"ranks {self.low + 1}-{self.high}" if self.high > self.low + 1 else f"rank {self.high}"


def told_change(part: str, times: float) -> str:
    """ "it changed ranks 1-4 1,200 times as much as is usual"."""
    return f"it changed {part} {float(f'{times:.2g}'):,.15g} times as much as is usual"


@dataclass(frozen=True)
class Clipping:
    """What a round showed, and who was clipped in it."""

    pace: float = _FIRST_PACE
    furthest: float = 0.0  # of all parts of updates, as Clipped.times; 0: not measured
    clipped: tuple[Clipped, ...] = ()

    @property
    def worst(self) -> Mapping[str, Clipped]:
        """By client, the part that went furthest."""
        return {part.client_id: part for part in sorted(self.clipped, key=lambda part: part.times)}

    @classmethod
    def from_json(cls, content: Mapping[str, Any]) -> "Clipping":
        """The inverse of asdict."""
        return cls(**{**content, "clipped": tuple(Clipped(**each) for each in content.get("clipped", ()))})


NOBODY_CLIPPED = Clipping()


@dataclass(frozen=True)
class Changes:
    """What a round's clients have changed, in the order of their ids."""

    client_ids: tuple[str, ...]
    ranks: tuple[int, ...]
    steps: tuple[int, ...]
    squares: Matrix  # [clients, global_rank]: of all modules, as squares_of has them
    beside: Matrix  # [clients]: of all tensors beside LoRA, as square_of has them
    numbers: tuple[int, int]  # that a client trains for each rank index, and beside them


@dataclass(frozen=True)
class Kept:
    """The share of its change that is taken from a client, by its id; of who is not named, all."""

    factors: dict[str, Array] = field(default_factory=dict)  # [rank]
    beside: dict[str, float] = field(default_factory=dict)


def squares_of(previous: Factors, parts: Sequence[Part], scalings: Sequence[float]) -> Matrix:
    """What each client has changed at each rank index of a module, in the numbers that it trains itself.

    One client's factors are in memory at a time.
    """
    largest = max(part.rank for part in parts)
    lora_A = np.empty((largest, previous.lora_A.shape[1]), np.float32)
    scratch = np.empty(largest * len(previous.lora_B), np.float32)
    squares = np.zeros((len(parts), previous.rank))
    for found, part, scaling in zip(squares, parts, scalings, strict=True):
        rank = part.rank
        part.read_lora_A(lora_A[:rank])
        rows, columns = lora_A[:rank] - previous.lora_A[:rank], part.read_lora_B(scratch) - previous.lora_B[:, :rank]
        found[:rank] = np.einsum("ij,ij->i", rows, rows)
        found[:rank] += np.einsum("ij,ij->j", columns, columns) / scaling**2
    return squares


def square_of(previous: Array, values: Iterable[Array]) -> Matrix:
    """What each client has changed in a tensor."""
    changes = (value.astype(np.float64) - previous for value in values)
    return np.array([np.vdot(change, change) for change in changes])


def clip(rule: ChangeRule, changes: Changes) -> tuple[Kept, Clipping]:
    """What is taken of everybody's change, and what is told of it."""
    steps, went = np.asarray(changes.steps, np.float64), _distances(changes) / rule.learning_rate
    usual = np.array([_usual(rule, went, steps, client) for client in range(len(steps))])
    kept, clipped, furthest = Kept(), [], 0.0
    for (low, high), distances in _by_partition(changes):
        times = distances / rule.learning_rate / usual
        furthest = max(furthest, float(times.max()))
        for client in np.flatnonzero(times > rule.times):
            client_id, share = changes.client_ids[client], 1.0 / float(times[client])
            clipped.append(Clipped(client_id, low, high, float(times[client])))
            if (low, high) == BESIDE:
                kept.beside[client_id] = share
            else:
                kept.factors.setdefault(client_id, np.ones(changes.ranks[client], np.float32))[low:high] = share
    names = {part.client_id for part in clipped}
    is_whole = np.array([client_id not in names for client_id in changes.client_ids])
    return kept, Clipping(_pace(rule, went / steps, is_whole), furthest, tuple(clipped))


def taken(changed: Array, previous: Array, kept: Array | float) -> Array:
    """The numbers after this share of their change."""
    return previous + (changed - previous) * np.float32(kept)


def clipped_factors(changed: Factors, previous: Factors, kept: Array) -> Factors:
    """One module of a client that was clipped."""
    rank = changed.rank
    return Factors(
        taken(changed.lora_A, previous.lora_A[:rank], kept[:rank, None]),
        taken(changed.lora_B, previous.lora_B[:, :rank], kept[:rank]),
    )


def _usual(rule: ChangeRule, went: Matrix, steps: Matrix, client: int) -> float:
    """How far somebody goes who trains for as long as this client, in learning rates."""
    own = steps[client]
    others = np.delete(went * np.maximum(1.0, own / steps), client)
    return float(np.median(np.append(others[others > 0.0], rule.pace * own)))  # who changed nothing shows nothing


def _pace(rule: ChangeRule, paces: Matrix, is_whole: NDArray[np.bool_]) -> float:
    """What the next round takes for usual: what those did who were not clipped.

    Where all were, they may have another optimizer than AdamW, and are believed step by step.
    """
    moved = paces > 0.0
    if (moved & is_whole).any():
        return float(np.median(paces[moved & is_whole]))
    return min(float(np.median(paces[moved])), rule.times * rule.pace) if moved.any() else rule.pace


def _distances(changes: Changes) -> Matrix:
    """[clients]: the root mean square over all that each has trained."""
    of_index, beside = changes.numbers
    numbers = np.asarray(changes.ranks) * of_index + beside
    return _root(changes.squares.sum(axis=1) + changes.beside, numbers)


def _by_partition(changes: Changes) -> Iterator[tuple[Span, Matrix]]:
    """Likewise over each part alone; zero for who does not train it."""
    of_index, beside = changes.numbers
    bounds = sorted(set(changes.ranks)) if of_index else []
    for low, high in zip((0, *bounds), bounds, strict=False):
        yield (low, high), _root(changes.squares[:, low:high].sum(axis=1), of_index * (high - low))
    if beside:
        yield BESIDE, _root(changes.beside, beside)


def _root(squares: Matrix, numbers: Matrix | int) -> Matrix:
    root: Matrix = np.sqrt(squares / numbers)
    return root
