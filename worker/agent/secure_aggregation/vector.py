"""The masked vector sent instead of an update: a round's changes, quantized, with masks removable only from the sum."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from math import prod, sqrt
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from raflora.common.lora.adapter import CORE, Adapter, AdapterSpec, Array
from raflora.common.lora.codec import (
    Layout,
    StoredAdapter,
    change_of,
    module_in,
    name_of_lora_A,
    name_of_lora_B,
    tensor_in,
)
from raflora.common.lora.core_matrix import name_of_core, slice_core_names
from raflora.common.recipe.families import layer_factor
from raflora.common.recipe.versions import Recipe
from raflora.common.secure_aggregation.crypto import MaskStream
from raflora.common.secure_aggregation.narrow_words import to_narrow_words
from raflora.common.secure_aggregation.quantization import WORD_BYTES, Numbers, Words, to_words
from raflora.common.secure_aggregation.roster import Roster
from raflora.common.secure_aggregation.vectors import METERS, segment_words
from raflora.common.secure_aggregation.wide_sum import to_wide_words
from raflora.common.system.threads import in_threads, single_threaded_blas
from raflora.worker.agent.secure_aggregation.secrets import Secrets, masks_of


@dataclass(frozen=True)
class KeptTraining:
    """The adapters, on disk or in memory, and the parameters of one round's training."""

    slice: Path | Adapter | None  # as received; None: the changes are the update itself
    update: Path | Adapter
    layout: Layout  # of the slice
    scaling: float = 1.0
    train_loss: float | None = None  # None: the site withholds its loss
    usual: float = 0.0  # the typical root mean square of the changes
    max_change: float = 0.0  # clipping threshold, as a multiple of `usual`; 0: no clipping
    freezes_head: bool = False
    update_layout: Layout | None = None  # if the update also holds core matrices; None: `layout`
    muon_reach: float = 0.0  # see `step_size.muon_reach`
    unclipped_change: float = 0.0  # see `chat.unclipped_change`
    omitted_modules: frozenset[str] = frozenset()  # their factors and cores count as unchanged

    @cached_property
    def spec(self) -> AdapterSpec:
        """The spec of what was trained: the slice and its core matrices."""
        return (self.update_layout or self.layout).spec

    @cached_property
    def cores(self) -> frozenset[str]:
        """The names of the core matrices that were trained with the slice."""
        return slice_core_names((m.name for m in self.spec.modules), (t.name for t in self.spec.tensors))


class _Changes:
    """The difference between the trained update and the received slice, after clipping.

    The coordinator cannot clip a faulty update that it never sees, so each site clips its own. Each segment, the cores
    together and the other tensors together are scaled down to the typical size if they exceed `max_change` times that
    size. As in aggregation/clipping.py, the cores also pass if Muon could have moved them that far.
    """

    def __init__(self, trained: KeptTraining, segments: Sequence[tuple[int, int]]) -> None:
        self._trained = trained
        self._began = None if trained.slice is None else _readable(trained.slice, trained.layout)
        self.ended = _readable(trained.update, trained.update_layout or trained.layout)
        self._clip_factors = np.ones(trained.layout.rank)  # one per rank index
        self._tensor_clip_factor = self._core_clip_factor = 1.0
        if trained.max_change:
            self._clip(segments)
        self.are_clipped = bool(min(self._tensor_clip_factor, self._core_clip_factor, *self._clip_factors) < 1.0)

    def of_tensor(self, name: str) -> Numbers:
        """Return the change of a fully trained tensor, or a core matrix, which starts at zero."""
        ended = tensor_in(self.ended, name).astype(np.float64)
        if name in self._trained.cores:
            is_omitted = name.removesuffix(CORE) in self._trained.omitted_modules
            return np.zeros_like(ended) if is_omitted else self._core_clip_factor * ended
        return self._tensor_clip_factor * (ended if self._began is None else ended - tensor_in(self._began, name))

    def of_module[Float: (np.float32, np.float64)](
        self, name: str, dtype: type[Float]
    ) -> tuple[NDArray[Float], NDArray[Float]]:
        """Return the changes of lora_A and lora_B. Only lora_B is multiplied by the site's scaling."""
        if self._began is None:
            ended = module_in(self.ended, name)
            return ended.lora_A.astype(dtype), ended.lora_B.astype(dtype)
        began = self.ended if name in self._trained.omitted_modules else self._began
        lora_A = change_of(name_of_lora_A(name), began, self.ended, dtype)
        lora_B = change_of(name_of_lora_B(name), began, self.ended, dtype)
        if self._trained.scaling != 1:
            lora_B *= self._trained.scaling
        if self._clip_factors.min() < 1.0:
            lora_A *= self._clip_factors[:, None]
            lora_B *= self._clip_factors
        return lora_A, lora_B

    def _squares(self, name: str) -> Array:
        lora_A, lora_B = self.of_module(name, np.float32)
        of_lora_B = np.einsum("ij,ij->j", lora_B, lora_B) / self._trained.scaling**2
        return np.asarray(np.vecdot(lora_A, lora_A) + of_lora_B)

    def _clip(self, segments: Sequence[tuple[int, int]]) -> None:
        trained = self._trained
        squares = sum(_by_module(self._squares, trained.layout), np.zeros(trained.layout.rank))
        of_index = sum(module.in_features + module.out_features for module in trained.spec.modules)
        for low, high in segments:
            self._clip_factors[low:high] = self._clip_factor(float(np.sum(squares[low:high])), of_index * (high - low))
        others = trained.layout.spec.tensors
        of_tensors = sum(float(np.sum(self.of_tensor(tensor.name) ** 2)) for tensor in others)
        self._tensor_clip_factor = self._clip_factor(of_tensors, sum(prod(tensor.shape) for tensor in others))
        cores = [tensor for tensor in trained.spec.tensors if tensor.name in trained.cores]
        of_cores = sum(float(np.sum((self.of_tensor(core.name) / layer_factor(core.name)) ** 2)) for core in cores)
        if min(self._clip_factors) < 1.0 or of_cores > sum(core.shape[0] for core in cores) * trained.muon_reach**2:
            numbers = sum(prod(core.shape) for core in cores)
            self._core_clip_factor = self._clip_factor(of_cores / Recipe.core_step**2, numbers)

    def _clip_factor(self, squares: float, numbers: int) -> float:
        times = sqrt(squares / numbers) / self._trained.usual if squares else 0.0
        is_reachable = squares <= numbers * self._trained.unclipped_change**2
        return 1.0 / times if times > self._trained.max_change and not is_reachable else 1.0


class QuantizedUpdate:
    """A member's vector before masking, with few modules in memory at a time."""

    def __init__(self, trained: KeptTraining, roster: Roster, client_id: str) -> None:
        self.segments = roster.segments[: roster.segments_of(roster.member(client_id))]
        self._trained = trained
        self._roster = roster
        self._client_id = client_id
        self._changes = _Changes(trained, self.segments)
        self._weights = [roster.weights(segment)[client_id] for segment in range(len(self.segments))]
        self._count = self._num_clipped = 0
        self.are_clipped = self._changes.are_clipped

    def pieces(self) -> Iterator[tuple[int, str, Words]]:
        """Yield each piece's segment, the name of its tensor unless it is a factor, and its words. Call this once."""
        trained = self._trained
        roster = self._roster
        for tensor in trained.spec.tensors:
            yield 0, tensor.name, self._tensor_words(tensor.name)
        self._count += trained.layout.rank * trained.spec.per_rank
        for pieces in _by_module(self._narrow_words if roster.change_bounds else self._factor_words, trained.layout):
            for place, words, num_clipped in pieces:
                self._num_clipped += num_clipped
                yield place, "", words
        clipped_fraction = 1.0 if self.are_clipped else self._num_clipped / self._count
        loss = trained.train_loss if roster.sums_loss and roster.member(self._client_id).has_loss else None
        meters = clipped_fraction, loss or 0.0, float(loss is not None)
        weights = roster.clipping_weights[self._client_id], self._weights[0], self._weights[0]
        for value, weight, limit in zip(meters, weights, METERS, strict=True):
            yield 0, "", self._words(np.array([value]), weight, limit)

    def _factor_words(self, module: str) -> list[tuple[int, Words, int]]:
        """Return the segment, the words and the number of clipped values for each piece of a module."""
        roster = self._roster
        lora_A, lora_B = self._changes.of_module(module, np.float64)
        pieces = []
        for place, (low, high) in enumerate(self.segments):
            for values, limit in ((lora_A[low:high], roster.limit), (lora_B[:, low:high], roster.scaled_limit)):
                words = to_words(values.reshape(-1), self._weights[place], limit=limit, members=len(roster.members))
                pieces.append((place, words, int(np.count_nonzero(np.abs(values) > limit))))
        return pieces

    def _narrow_words(self, module: str) -> list[tuple[int, Words, int]]:
        """Return the same as `_factor_words`, in 8 bits per value."""
        lora_A, lora_B = self._changes.of_module(module, np.float32)
        weights = np.repeat(self._weights, [high - low for low, high in self.segments])
        pieces = []
        for rows, bound in zip((lora_A, lora_B.T), self._roster.change_bounds, strict=True):
            words, cut_share = to_narrow_words(rows[: len(weights)], weights, bound)
            for place, (low, high) in enumerate(self.segments):
                own = words.reshape(len(weights), -1)[low:high].reshape(-1)
                pieces.append((place, own, round(cut_share * rows[low:high].size)))
        return pieces

    def _tensor_words(self, name: str) -> Words:
        roster = self._roster
        values = self._changes.of_tensor(name).reshape(-1)
        if name not in self._trained.cores:
            return self._words(values, self._weights[0], roster.limit)
        limit = roster.core_limit * layer_factor(name)
        self._count_clipped(values, limit)
        weight = roster.core_weights[self._client_id]
        dither = f"{self._client_id}/{roster.attempt.round}/{name}"  # their range is far above their typical value
        return to_words(values, weight, limit=limit, members=len(roster.members), dither=dither)

    def _words(self, changes: Numbers, weight: float, limit: float) -> Words:
        self._count_clipped(changes, limit)
        return to_words(changes.reshape(-1), weight, limit=limit, members=len(self._roster.members))

    def _count_clipped(self, values: Numbers, limit: float) -> None:
        self._count += values.size
        self._num_clipped += int(np.count_nonzero(np.abs(values) > limit))


def write_vector(target: Path, trained: KeptTraining, kept: Secrets, roster: Roster, sharers: frozenset[str]) -> bool:
    """Write the masked vector and return whether the changes were clipped. The same arguments give the same bytes."""
    update = QuantizedUpdate(trained, roster, kept.client_id)
    masks = [masks_of(kept, roster, sharers, place) for place in range(len(update.segments))]
    is_narrow = bool(roster.change_bounds)
    sizes = [segment_words(trained.spec, bounds, is_narrow=is_narrow) * WORD_BYTES for bounds in update.segments]
    ends = [sum(sizes[:place]) for place in range(len(sizes))]  # each segment's next write offset
    # A frozen head's sum would otherwise be the head update of a site that was told to train it. Nobody
    # can remove this noise, because the channel key is the only secret that is never shared.
    head_noise = [MaskStream(b"frozen head" + kept.channel_key, 0)] if trained.freezes_head else []
    head = {tensor.name for tensor in trained.spec.tensors if not tensor.name.endswith(CORE)}
    target.unlink(missing_ok=True)  # some file systems flush a truncated and rewritten file immediately
    # A product can depend on the number of BLAS threads, and a restarted site must send the same bytes.
    with target.open("wb") as file, single_threaded_blas():
        for place, tensor, words in update.pieces():
            added, subtracted = masks[place]
            for pad in (*added, *(head_noise if tensor in head else ())):
                pad.add_to(words)
            for pad in subtracted:
                pad.subtract_from(words)
            file.seek(ends[place])
            ends[place] += file.write(words.astype(f"<u{words.itemsize}", copy=False).data)
    return update.are_clipped


def has_trained_cores(update: Path | Adapter, layout: Layout) -> bool:
    """Return whether an update with core matrices has changed any. A zero would hide nobody else's in their sum."""
    return any(tensor_in(_readable(update, layout), name_of_core(module.name)).any() for module in layout.spec.modules)


def masked_wide_words(values: Numbers, kept: Secrets, roster: Roster, sharers: frozenset[str], segment: int) -> bytes:
    """Return one segment of a 64-bit sum, quantized and masked. Raises OutOfBounds if the sum could overflow."""
    words = to_wide_words(values, len(roster.members))
    added, subtracted = masks_of(kept, roster, sharers, segment)
    for pad in added:
        pad.add_to(words)
    for pad in subtracted:
        pad.subtract_from(words)
    return words.astype("<u8", copy=False).tobytes()


def _by_module[Result](function: Callable[[str], Result], layout: Layout) -> Iterator[Result]:
    names = (module.name for module in layout.spec.modules)
    return in_threads(function, names, num_values=layout.rank * layout.spec.per_rank)


def _readable(source: Path | Adapter, layout: Layout) -> Adapter | StoredAdapter:
    return source if isinstance(source, Adapter) else StoredAdapter(source, layout)
