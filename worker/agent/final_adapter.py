"""The download of a finished federation's adapter, and the reading of its files."""

from pathlib import Path

import structlog

from raflora.common.errors import AdapterMismatch, RafloraError
from raflora.common.lora.adapter import Adapter, AdapterSpec
from raflora.common.lora.codec import Layout, WireDtype, decode
from raflora.common.lora.core_matrix import core_spec
from raflora.common.lora.remainder import NO_REMAINDER, Remainder, RemainderLayout, decode_remainder
from raflora.common.modes import TrainedParts
from raflora.worker.agent.context import JoinTerms, WorkerContext
from raflora.worker.agent.guard import validation
from raflora.worker.agent.messages import FinalAdapter
from raflora.worker.agent.transport.downloads import SliceCache
from raflora.worker.trainer_protocol import End, Evaluate, RemainderFile

FETCH_SECONDS = 300.0  # timeout for fetching the final adapter; the coordinator may exit when the federation ends

log = structlog.get_logger()


async def deliver_final_adapter(context: WorkerContext, terms: JoinTerms, result: FinalAdapter | None) -> None:
    """Pass the final adapter to the custom training script and let the script finish."""
    ending = End()
    try:
        if result is not None:
            ending = End(result=await fetch_result(context, terms, result))
    except RafloraError as error:
        log.warning("the last adapter could not be had; the model keeps the one of its last task", why=str(error))
    await context.trainer.conclude(ending)


async def fetch_result(
    context: WorkerContext, terms: JoinTerms, result: FinalAdapter, folder: Path | None = None
) -> Evaluate:
    """Download an adapter into the caches or a folder, and return its location. Raises AdapterMismatch."""
    validation.check_result(result)
    most = terms.global_rank if terms.trained_parts is TrainedParts.CORE else terms.max_rank
    if not 1 <= result.lora_rank <= most:
        raise AdapterMismatch(f"result: rank {result.lora_rank}; 1 to {most} is expected")
    expected = {"slice": (result.adapter, Layout(terms.spec, result.lora_rank, terms.wire_dtype).size_bytes)}
    if result.remainder is not None:
        layout = RemainderLayout(terms.spec, result.lora_rank, terms.global_rank)
        expected["remainder"] = (result.remainder, layout.with_size(result.remainder.size_bytes).size_bytes)
    for what, (blob, size_bytes) in expected.items():
        if blob.size_bytes != size_bytes or size_bytes > context.config.policy.max_update_bytes:
            raise AdapterMismatch(f"result: the {what} has {blob.size_bytes} bytes, expected exactly {size_bytes}")
    own = None if folder is None else SliceCache(folder, context.transfers, context.retrier)
    path = await (own or context.slices).fetch(result.adapter)
    remainder = None
    if result.remainder is not None:
        found = await (own or context.remainders).fetch(result.remainder)
        remainder = RemainderFile(str(found.absolute()), terms.global_rank)
    return Evaluate(
        slice_path=str(path.absolute()),
        lora_rank=result.lora_rank,
        scaling=result.scaling,
        wire_dtype=terms.wire_dtype.value,
        remainder=remainder,
    )


def read_result(given: Evaluate, spec: AdapterSpec) -> tuple[Adapter, Remainder]:
    """Read a downloaded rank slice and its remainder."""
    rank = given.lora_rank
    layout = Layout(core_spec(spec, rank) if given.trains_core else spec, rank, WireDtype(given.wire_dtype))
    adapter = decode(Path(given.slice_path).read_bytes(), layout, "the federation's adapter")
    if given.remainder is None:
        return adapter, NO_REMAINDER
    rest = RemainderLayout(spec, rank, given.remainder.global_rank)
    return adapter, decode_remainder(Path(given.remainder.path).read_bytes(), rest, "the federation's remainder")
