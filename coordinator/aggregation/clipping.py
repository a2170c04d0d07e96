"""Update clipping: a change that is much larger than the others in its round is scaled down to the usual size.

This stops a broken site (a learning rate a thousand times too high, faulty memory) from ruining the global adapter.
For client k and rank partition p, let d be the root mean square change in units of the learning rate, and s the
number of steps:

    kept_kp = 1 if d_kp <= times usual_k, else usual_k / d_kp        update = slice + kept_kp (update - slice)
    usual_k = median over the others j of d_j max(1, s_k / s_j), and of pace s_k as if it were one more of them

The pace is the change per step in the previous round, in units of the learning rate. In the first round it is 1, the
most that AdamW moves a parameter. The pace gives a bound even to a single client or to the only owner of a partition,
and half of the clients must be broken in the same way to raise that bound. The non-LoRA tensors, including core
matrices, form a partition of their own. If no client is clipped, the result is bit-identical to that without clipping.

Sites of one federation may train their cores with Muon or, in a custom loop, with AdamW, which moves them far less. A
core therefore also passes if Muon could have moved it that far, unless the same client's slice is clipped. A clipped
core ends at the usual size, not at Muon's reach.

Where Muon also trains the slices, the steps of lora_A, lora_B and the cores differ tenfold and more, so each has its
own d, usual change and pace (`_Factor`). A partition is scaled by whichever of its two factors is further out.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from math import inf, sqrt
from typing import Any

import numpy as np
from numpy.typing import NDArray

from raflora.common.lora.adapter import Array, Factors
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.chat import round_distance, unclipped_change
from raflora.common.recipe.classifier import muon_reach, slice_rate
from raflora.common.recipe.families import layer_factor
from raflora.common.recipe.versions import Recipe
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.updates import Part

type Span = tuple[int, int]  # a half-open range of rank indices

NON_LORA: Span = (0, 0)  # the empty range, which stands for the non-LoRA tensors
_FIRST_PACE = 1.0


@dataclass(frozen=True)
class MuonReach:
    """How far the sites that follow a plan with Muon may move."""

    plan: TrainingPlan
    rank: int  # of the core matrices
    num_layers: int = 1

    def of_cores(self, steps: Iterable[int]) -> Matrix:
        """Return the largest root mean square of a core after so many steps, in the unit of `ChangeRule.scale_of`."""
        unit = sqrt(self.rank) * Recipe.core_step * self.plan.learning_rate
        reach = (muon_reach(self.plan, each) for each in steps)
        return np.fromiter(reach, np.float64) / unit

    @property
    def slice_rate(self) -> float:
        """The share of the learning rate at which such sites train their slices. Other sites use all of it."""
        return slice_rate(self.plan.recipe, corrects_drift=self.plan.corrects_drift) or 1.0


@dataclass(frozen=True)
class ChangeRule:
    """The limit on a client's change in this round."""

    times: float  # the clipping threshold, as a multiple of the usual change
    learning_rate: float
    pace: float = _FIRST_PACE
    by_factors: bool = False  # only the factors define the usual change, because the head is frozen or Muon is used
    muon: MuonReach | None = None
    ignores_head: bool = False  # it is frozen, so it differs only by the wire's rounding, and is put back anyway
    factor_paces: tuple[float, ...] = ()  # as in Clipping

    def scale_of(self, tensor: str, cores: Set[str]) -> float:
        """Return the unit of a non-LoRA tensor's change. `cores` names the core matrices trained with slices."""
        if tensor not in cores:
            return inf if self.ignores_head else 1.0
        return Recipe.core_step * (layer_factor(tensor) if self.muon else 1.0)


@dataclass(frozen=True)
class Clipped:
    """A part of a client's update that was clipped."""

    client_id: str
    low: int  # the rank partition; low = high = 0 stands for the non-LoRA tensors
    high: int
    times: float  # the size of the change, as a multiple of the usual change

    @property
    def words(self) -> str:
        """The name of the part for messages."""
        return describe_ranks(self.low, self.high) if self.high else "the non-LoRA tensors"


def describe_ranks(low: int, high: int) -> str:
    """Name a rank partition for messages: "ranks 1-4" or "rank 5"."""
    return f"ranks {low + 1}-{high}" if high > low + 1 else f"rank {high}"


def describe_change(part: str, times: float) -> str:
    """Describe an oversized change, such as "it changed ranks 1-4 1,200 times as much as usual"."""
    return f"it changed {part} {float(f'{times:.2g}'):,.15g} times as much as usual"


@dataclass(frozen=True)
class Clipping:
    """The clipping statistics of a round, and the parts that were clipped."""

    pace: float = _FIRST_PACE
    furthest: float = 0.0  # the largest change of any part, in the unit of Clipped.times; 0: not measured
    clipped: tuple[Clipped, ...] = ()
    clipped_share: float = 0.0  # under secure aggregation: the mean share of values that the sites clipped
    factor_paces: tuple[float, ...] = ()  # of lora_A, lora_B, the cores and the other tensors, if each has its own

    @property
    def worst(self) -> Mapping[str, Clipped]:
        """The clipped part with the largest change, by client id."""
        return {part.client_id: part for part in sorted(self.clipped, key=lambda part: part.times)}

    @classmethod
    def from_json(cls, content: Mapping[str, Any]) -> Clipping:
        """Rebuild an instance from the output of `asdict`."""
        clipped = tuple(Clipped(**each) for each in content.get("clipped", ()))
        return cls(**{**content, "clipped": clipped, "factor_paces": tuple(content.get("factor_paces", ()))})


NO_CLIPPING = Clipping()


@dataclass(frozen=True)
class Changes:
    """The sizes of the clients' changes in a round, ordered by client id."""

    client_ids: tuple[str, ...]
    ranks: tuple[int, ...]
    steps: tuple[int, ...]
    squares: Matrix  # [clients, global_rank]: squared changes, summed over all modules
    beside: Matrix  # [clients]: square_of, summed over all non-LoRA tensors
    numbers: tuple[int, int]  # the parameter counts per rank index and in the non-LoRA tensors
    cores: Matrix | float = 0.0  # the part of `beside` that is in core matrices trained with slices
    of_lora_A: Matrix | float = 0.0  # the part of `squares` that is in lora_A
    scalings: Matrix | float = 1.0  # [clients]
    input_share: float = 0.5  # of the parameters per rank index, in lora_A


@dataclass(frozen=True)
class _Factor:
    """The clients' changes of one kind of matrix, as root mean squares in units in which honest ones are alike."""

    by_span: Mapping[Span, Matrix]  # each [clients]
    overall: Matrix
    steps: Matrix  # the full steps that each client's round amounts to
    pace: float
    reach: float = 0.0  # per full step; a change up to here passes whatever the others have done


@dataclass(frozen=True)
class KeptFractions:
    """The fraction of each client's change that is kept, by client id. Clients that are not listed keep all of it."""

    factors: dict[str, Array] = field(default_factory=dict)  # [rank]
    beside: dict[str, float] = field(default_factory=dict)


def squares_by_factor(previous: Factors, parts: Sequence[Part], scalings: Sequence[float]) -> Matrix:
    """Return each client's squared change per rank index, stacked on the part of it in lora_A.

    The change is that of the unscaled parameters. Only one client's factors are in memory at a time.
    """
    largest = max(part.rank for part in parts)
    lora_A = np.empty((largest, previous.lora_A.shape[1]), np.float32)
    scratch = np.empty(largest * len(previous.lora_B), np.float32)
    squares = np.zeros((2, len(parts), previous.rank))
    for found, of_lora_A, part, scaling in zip(squares[0], squares[1], parts, scalings, strict=True):
        rank = part.rank
        part.read_lora_A(lora_A[:rank])
        rows = lora_A[:rank] - previous.lora_A[:rank]
        columns = part.read_lora_B(scratch) - previous.lora_B[:, :rank]
        found[:rank] = of_lora_A[:rank] = np.einsum("ij,ij->i", rows, rows)
        found[:rank] += np.einsum("ij,ij->j", columns, columns) / scaling**2
    return squares


def square_of(previous: Array, values: Iterable[Array]) -> Matrix:
    """Return each client's squared change of one tensor."""
    changes = (value.astype(np.float64) - previous for value in values)
    return np.array([np.vdot(change, change) for change in changes])


def clip(rule: ChangeRule, changes: Changes) -> tuple[KeptFractions, Clipping]:
    """Return the fraction of each change to keep, and the clipping statistics for the report."""
    if rule.muon is not None and rule.muon.plan.step_bound:
        return _clip_by_factor(rule, _factors_of(rule, rule.muon, changes), changes)
    reference = changes
    if rule.by_factors and changes.numbers[0]:
        reference = replace(changes, beside=np.zeros_like(changes.beside), numbers=(changes.numbers[0], 0))
    steps = np.asarray(changes.steps, np.float64)
    overall = _distances(reference) / rule.learning_rate
    usual = np.array([_usual(rule.pace, overall, steps, client) for client in range(len(steps))])
    clipped: list[Clipped] = []
    furthest = 0.0
    for (low, high), distances in _by_partition(changes):
        judged = times = distances / rule.learning_rate / usual
        if rule.muon is not None and (low, high) == NON_LORA:
            is_trusted = _is_unclipped(changes, clipped)
            units = np.maximum(1.0, is_trusted * rule.muon.of_cores(changes.steps) / (rule.times * usual))
            squares = changes.beside - changes.cores + changes.cores / units**2
            judged = _root(np.maximum(squares, 0.0), changes.numbers[1]) / rule.learning_rate / usual
        elif rule.muon is not None:  # a site without Muon trains its slice faster, but no faster than AdamW can
            judged = np.where(times * usual <= steps, times * rule.muon.slice_rate, times)
        furthest = max(furthest, float(judged.max()))
        for client in np.flatnonzero(judged > rule.times):
            clipped.append(Clipped(changes.client_ids[client], low, high, float(times[client])))
    pace = _pace(rule.pace, rule.times, overall / steps, _is_unclipped(changes, clipped))
    return _kept(changes, clipped), Clipping(pace, furthest, tuple(clipped))


def scale_change(changed: Array, previous: Array, kept: Array | float) -> Array:
    """Return `previous` plus the fraction `kept` of the change."""
    return previous + (changed - previous) * np.float32(kept)


def clipped_factors(changed: Factors, previous: Factors, kept: Array) -> Factors:
    """Apply the clipping fractions to one module of a client."""
    rank = changed.rank
    return Factors(
        scale_change(changed.lora_A, previous.lora_A[:rank], kept[:rank, None]),
        scale_change(changed.lora_B, previous.lora_B[:, :rank], kept[:rank]),
    )


def _factors_of(rule: ChangeRule, muon: MuonReach, changes: Changes) -> list[_Factor]:
    """Return lora_A, lora_B, the cores and the other tensors. Those that the adapter lacks have changes of zero."""
    recipe = muon.plan.recipe
    steps = np.maximum(1, changes.steps)
    full_steps = np.array([round_distance(recipe, each) for each in steps])
    ranks = np.asarray(changes.ranks)
    has_cores = bool(np.any(changes.cores))
    longer = np.array([recipe.rank_factor(rank / muon.rank if has_cores else 1.0) for rank in ranks])
    # Nothing but the base model's weights, which the coordinator lacks, would give a closer first pace.
    of_muon = unclipped_change(muon.plan, 1, muon.num_layers) / rule.learning_rate / rule.times
    paces = rule.factor_paces or (of_muon, of_muon, of_muon, _FIRST_PACE)
    of_index, beside = changes.numbers
    num_inputs = of_index * changes.input_share
    in_cores = muon.num_layers * muon.rank**2 * has_cores

    def of_slices(squares: Matrix, numbers: float, pace: float) -> _Factor:
        squares = squares / rule.learning_rate**2
        spans = {span: _root(squares[:, slice(*span)].mean(axis=1), numbers) for span in _partitions(changes)}
        return _Factor(spans, _root(squares.sum(axis=1), numbers * ranks), full_steps, pace)

    def of_tensors(squares: Matrix, numbers: int, own_steps: Matrix, pace: float) -> _Factor:
        overall = _root(squares, max(1, numbers)) / rule.learning_rate
        return _Factor({NON_LORA: overall}, overall, own_steps, pace)

    of_lora_B = np.maximum(0.0, changes.squares - changes.of_lora_A) * (changes.scalings / longer)[:, None] ** 2
    lora_A = of_slices(np.zeros_like(of_lora_B) + changes.of_lora_A, num_inputs, paces[0])
    return [
        # AdamW moves a narrow lora_A much less than Muon does, whose step there is the same for every model.
        replace(lora_A, reach=recipe.muon_headroom * recipe.direction_step * sqrt(muon.num_layers / num_inputs)),
        of_slices(of_lora_B, of_index - num_inputs, paces[1]),
        of_tensors(changes.cores / longer**2, in_cores, full_steps, paces[2]),
        of_tensors(np.maximum(0.0, changes.beside - changes.cores), beside - in_cores, 1.0 * steps, paces[3]),
    ]


def _clip_by_factor(rule: ChangeRule, factors: Sequence[_Factor], changes: Changes) -> tuple[KeptFractions, Clipping]:
    """Judge each factor by the sites that have trained their cores. DP-SGD does not, and moves the rest less."""
    is_typical = np.asarray(changes.cores) > 0 if np.any(changes.cores) else True
    clients = range(len(changes.client_ids))
    worst: dict[Span, Matrix] = {}
    for factor in factors:
        usual = np.array([_usual(factor.pace, factor.overall * is_typical, factor.steps, each) for each in clients])
        usual = np.maximum(usual, factor.reach * factor.steps / rule.times)
        for span, distances in factor.by_span.items():
            worst[span] = np.maximum(worst.get(span, 0.0), distances / usual)
    clipped = [
        Clipped(changes.client_ids[client], *span, float(times[client]))
        for span, times in worst.items()
        for client in np.flatnonzero(times > rule.times)
    ]
    is_unclipped = _is_unclipped(changes, clipped)
    paces = tuple(
        _pace(each.pace, rule.times, each.overall * is_typical / each.steps, is_unclipped) for each in factors
    )
    furthest = max(float(times.max()) for times in worst.values())
    return _kept(changes, clipped), Clipping(rule.pace, furthest, tuple(clipped), factor_paces=paces)


def _is_unclipped(changes: Changes, clipped: Iterable[Clipped]) -> NDArray[np.bool_]:
    names = {part.client_id for part in clipped}
    return np.array([client_id not in names for client_id in changes.client_ids])


def _kept(changes: Changes, clipped: Iterable[Clipped]) -> KeptFractions:
    """Return the fractions that scale these parts down to the usual change."""
    ranks = dict(zip(changes.client_ids, changes.ranks, strict=True))
    kept = KeptFractions()
    for part in clipped:
        if (part.low, part.high) == NON_LORA:
            kept.beside[part.client_id] = 1.0 / part.times
        else:
            fractions = kept.factors.setdefault(part.client_id, np.ones(ranks[part.client_id], np.float32))
            fractions[part.low : part.high] = 1.0 / part.times
    return kept


def _usual(pace: float, overall: Matrix, steps: Matrix, client: int) -> float:
    """Return the usual change for this client's number of steps, in units of the learning rate."""
    own = steps[client]
    others = np.delete(overall * np.maximum(1.0, own / steps), client)
    return float(np.median(np.append(others[others > 0.0], pace * own)))  # ignore clients that changed nothing


def _pace(earlier: float, times: float, paces: Matrix, is_unclipped: NDArray[np.bool_]) -> float:
    """Return the pace for the next round: the median over the clients that were not clipped.

    If all were clipped, they may use an optimizer other than AdamW, so the pace is raised gradually.
    """
    moved = paces > 0.0
    if (moved & is_unclipped).any():
        return float(np.median(paces[moved & is_unclipped]))
    return min(float(np.median(paces[moved])), times * earlier) if moved.any() else earlier


def _distances(changes: Changes) -> Matrix:
    """Return each client's root mean square change over all its trained parameters, [clients]."""
    of_index, beside = changes.numbers
    numbers = np.asarray(changes.ranks) * of_index + beside
    return _root(changes.squares.sum(axis=1) + changes.beside, numbers)


def _by_partition(changes: Changes) -> Iterator[tuple[Span, Matrix]]:
    """Yield the clients' root mean square changes for each partition, with zero for clients that do not train it."""
    of_index, beside = changes.numbers
    for low, high in _partitions(changes):
        yield (low, high), _root(changes.squares[:, low:high].sum(axis=1), of_index * (high - low))
    if beside:
        yield NON_LORA, _root(changes.beside, beside)


def _partitions(changes: Changes) -> list[Span]:
    bounds = sorted(set(changes.ranks)) if changes.numbers[0] else []
    return list(zip((0, *bounds), bounds, strict=False))


def _root(squares: Matrix, numbers: Matrix | float) -> Matrix:
    root: Matrix = np.sqrt(squares / numbers)
    return root
