"""A global adapter as the clients of a simulation receive it: the bytes that a coordinator hands out, read again."""

from dataclasses import dataclass, field
from functools import cached_property

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import decode, digest_of, encode
from raflora.common.lora.remainder import CoarseAdapter, Remainder, coarsened, decode_remainder
from raflora.coordinator.manifest import Manifest


@dataclass(frozen=True)
class Received:
    """A global adapter as a client of one rank reads it from the files that a coordinator hands out."""

    adapter: Adapter  # its slice
    digest: str  # of the slice's file
    remainder: Remainder = field(default_factory=dict)


@dataclass(frozen=True)
class Handout:
    """An effective global adapter on its way to the clients."""

    manifest: Manifest
    adapter: Adapter

    def for_rank(self, rank: int) -> Received:
        """What a client of this rank gets. Raises NotFinite if the wire's dtype cannot hold it."""
        manifest = self.manifest
        content = encode(manifest.slice_of(self.adapter, rank), manifest.adapter.wire_dtype)
        own = decode(content, manifest.layout(rank), f"the slice of rank {rank}")
        if not manifest.remainder_bytes(rank):
            return Received(own, digest_of(content))
        coarse = b"".join(self._coarse.remainder(rank))
        remainder = decode_remainder(coarse, manifest.remainder_layout(rank), f"the remainder of rank {rank}")
        return Received(own, digest_of(content), remainder)

    @cached_property
    def _coarse(self) -> CoarseAdapter:
        return coarsened(self.adapter)


Slice = Received


def slice_of(manifest: Manifest, adapter: Adapter, rank: int) -> Received:
    """What a client of this rank gets of an adapter that is handed out once."""
    return Handout(manifest, adapter).for_rank(rank)
