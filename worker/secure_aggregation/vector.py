"""The masked vector sent instead of an update: a round's changes, quantized, with masks removable only from the sum."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import prod, sqrt
from pathlib import Path

import numpy as np

from raflora.common.lora.adapter import CORE
from raflora.common.lora.codec import Layout, read_module, read_tensor
from raflora.common.secure_aggregation.crypto import MaskStream
from raflora.common.secure_aggregation.quantization import WORD_BYTES, Numbers, to_words
from raflora.common.secure_aggregation.roster import Roster
from raflora.common.secure_aggregation.vectors import METERS, segment_words
from raflora.common.secure_aggregation.wide_sum import to_wide_words
from raflora.worker.secure_aggregation.secrets import Secrets, masks_of


@dataclass(frozen=True)
class KeptTraining:
    """The files and parameters of one round's training."""

    slice: Path  # as received
    update: Path
    layout: Layout  # of both files
    scaling: float
    train_loss: float | None  # None: the site withholds its loss
    usual: float = 0.0  # the typical root mean square of the changes
    max_change: float = 0.0  # clipping threshold, as a multiple of `usual`; 0: no clipping
    freezes_head: bool = False


class _Changes:
    """The difference between the trained update and the received slice, after clipping.

    The coordinator cannot clip a faulty update that it never sees, so each site clips its own. Each segment, and the
    fully trained tensors together, are scaled down to the typical size if they exceed `max_change` times that size.
    """

    def __init__(self, trained: KeptTraining, segments: Sequence[tuple[int, int]]) -> None:
        self._trained = trained
        self._clip_factors = np.ones(trained.layout.rank)  # one per rank index
        self._tensor_clip_factor = 1.0  # shared by all fully trained tensors
        if trained.max_change:
            self._clip(segments)
        self.are_clipped = bool(min(self._tensor_clip_factor, *self._clip_factors) < 1.0)

    def of_tensor(self, name: str) -> Numbers:
        """Return the change of a fully trained tensor."""
        ended, began = (read_tensor(path, self._trained.layout, name) for path in self._paths)
        return self._tensor_clip_factor * (ended.astype(np.float64) - began)

    def of_module(self, name: str) -> tuple[Numbers, Numbers]:
        """Return the changes of lora_A and lora_B. Only lora_B is multiplied by the site's scaling."""
        ended, began = (read_module(path, self._trained.layout, name) for path in self._paths)
        lora_A = ended.lora_A.astype(np.float64) - began.lora_A
        lora_B = self._trained.scaling * (ended.lora_B.astype(np.float64) - began.lora_B)
        return self._clip_factors[:, None] * lora_A, self._clip_factors * lora_B

    @property
    def _paths(self) -> tuple[Path, Path]:
        return self._trained.update, self._trained.slice

    def _clip(self, segments: Sequence[tuple[int, int]]) -> None:
        spec, squares = self._trained.layout.spec, np.zeros(self._trained.layout.rank)
        for module in spec.modules:
            lora_A, lora_B = self.of_module(module.name)
            squares += np.sum(lora_A**2, axis=1) + np.sum((lora_B / self._trained.scaling) ** 2, axis=0)
        of_index = sum(module.in_features + module.out_features for module in spec.modules)
        of_tensors = sum(float(np.sum(self.of_tensor(tensor.name) ** 2)) for tensor in spec.tensors)
        for low, high in segments:
            self._clip_factors[low:high] = self._clip_factor(float(np.sum(squares[low:high])), of_index * (high - low))
        self._tensor_clip_factor = self._clip_factor(of_tensors, sum(prod(tensor.shape) for tensor in spec.tensors))

    def _clip_factor(self, squares: float, numbers: int) -> float:
        times = sqrt(squares / numbers) / self._trained.usual if squares else 0.0
        return 1.0 / times if times > self._trained.max_change else 1.0


class _Segment:
    """The weight and masks of one segment of the vector."""

    def __init__(self, kept: Secrets, roster: Roster, sharers: frozenset[str], segment: int) -> None:
        self._members = len(roster.members)
        self._weight = roster.weights(segment)[kept.client_id]
        self._added, self._subtracted = masks_of(kept, roster, sharers, segment)
        self.bounds = roster.segments[segment]

    def masked(self, changes: Numbers, limit: float, noise: MaskStream | None = None) -> bytes:
        """Quantize and mask the next values of the segment. Nobody can remove `noise`, not even from the sum."""
        words = to_words(changes.reshape(-1), self._weight, limit=limit, members=self._members)
        for pad in self._added if noise is None else (*self._added, noise):
            pad.add_to(words)
        for pad in self._subtracted:
            pad.subtract_from(words)
        return words.astype("<u2", copy=False).tobytes()


def write_vector(target: Path, trained: KeptTraining, kept: Secrets, roster: Roster, sharers: frozenset[str]) -> bool:
    """Write the masked vector and return whether the changes were clipped.

    The same arguments always produce the same bytes. Only one module is in memory at a time.
    """
    spec = trained.layout.spec
    segments = [_Segment(kept, roster, sharers, s) for s in range(roster.segments_of(roster.member(kept.client_id)))]
    sizes = [segment_words(spec, segment.bounds) * WORD_BYTES for segment in segments]
    ends = [sum(sizes[:place]) for place in range(len(segments))]  # each segment's next write offset
    trained_changes, num_clipped, count = _Changes(trained, [segment.bounds for segment in segments]), 0, 0
    # A frozen head's sum would otherwise be the head update of the one site whose older worker still trains it.
    # The channel key is the only secret that is never shared.
    head_noise = MaskStream(b"frozen head" + kept.channel_key, 0) if trained.freezes_head else None
    target.unlink(missing_ok=True)  # some file systems flush a truncated and rewritten file immediately
    with target.open("wb") as file:

        def write(place: int, changes: Numbers, limit: float, noise: MaskStream | None = None) -> None:
            content = segments[place].masked(changes, limit, noise)
            file.seek(ends[place])
            file.write(content)
            ends[place] += len(content)

        for tensor in spec.tensors:
            changes = trained_changes.of_tensor(tensor.name)
            num_clipped, count = num_clipped + _beyond(changes, roster.limit), count + changes.size
            write(0, changes, roster.limit, None if tensor.name.endswith(CORE) else head_noise)
        for module in spec.modules:
            lora_A, lora_B = trained_changes.of_module(module.name)
            num_clipped += _beyond(lora_A, roster.limit) + _beyond(lora_B, roster.scaled_limit)
            count += lora_A.size + lora_B.size
            for place, segment in enumerate(segments):
                low, high = segment.bounds
                write(place, lora_A[low:high], roster.limit)
                write(place, lora_B[:, low:high], roster.scaled_limit)
        has_loss = trained.train_loss is not None
        clipped_fraction = 1.0 if trained_changes.are_clipped else num_clipped / count
        for value, limit in zip((clipped_fraction, trained.train_loss or 0.0, float(has_loss)), METERS, strict=True):
            write(0, np.array([value]), limit)
    return trained_changes.are_clipped


def write_wide_vector(target: Path, values: Numbers, kept: Secrets, roster: Roster, sharers: frozenset[str]) -> None:
    """Write the masked vector of head statistics. Raises OutOfBounds if the sum could overflow."""
    words = to_wide_words(values, len(roster.members))
    added, subtracted = masks_of(kept, roster, sharers, 0)
    for pad in added:
        pad.add_to(words)
    for pad in subtracted:
        pad.subtract_from(words)
    target.unlink(missing_ok=True)
    words.astype("<u8", copy=False).tofile(target)


def _beyond(changes: Numbers, limit: float) -> int:
    return int(np.count_nonzero(np.abs(changes) > limit))
