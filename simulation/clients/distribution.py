"""The global adapter as simulated clients receive it: encoded as by a coordinator, then decoded again."""

from dataclasses import dataclass, field
from functools import cached_property

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import decode, digest_of, encode
from raflora.common.lora.remainder import QuantizedAdapter, Remainder, decode_remainder, quantize_adapter
from raflora.coordinator.manifest import Manifest


@dataclass(frozen=True)
class ReceivedAdapter:
    """The global adapter as a client of one rank decodes it from a coordinator's files."""

    adapter: Adapter  # the client's rank slice
    digest: str  # the digest of the slice's file
    remainder: Remainder = field(default_factory=dict)


@dataclass(frozen=True)
class AdapterDistributor:
    """An effective global adapter, ready to be sliced for clients of any rank."""

    manifest: Manifest
    adapter: Adapter

    def for_rank(self, rank: int) -> ReceivedAdapter:
        """Return what a client of this rank receives. Raises NotFinite if the wire dtype cannot represent it."""
        manifest = self.manifest
        content = encode(manifest.slice_of(self.adapter, rank), manifest.adapter.wire_dtype)
        own = decode(content, manifest.layout(rank), f"the slice of rank {rank}")
        if not manifest.remainder_bytes(rank):
            return ReceivedAdapter(own, digest_of(content))
        quantized = b"".join(self._quantized.remainder(rank))
        remainder = decode_remainder(quantized, manifest.remainder_layout(rank), f"the remainder of rank {rank}")
        return ReceivedAdapter(own, digest_of(content), remainder)

    @cached_property
    def _quantized(self) -> QuantizedAdapter:
        return quantize_adapter(self.adapter, self.manifest.adapter.remainder)
