"""The download of a finished federation's adapter, and the reading of its files."""

import asyncio
from pathlib import Path

import structlog

from raflora.common.errors import AdapterMismatch, RafloraError, Unavailable
from raflora.common.lora.adapter import Adapter, AdapterSpec
from raflora.common.lora.codec import Layout, WireDtype, decode
from raflora.common.lora.core_matrix import core_spec
from raflora.common.lora.remainder import (
    NO_REMAINDER,
    Remainder,
    RemainderLayout,
    decode_exact_remainder,
    decode_remainder,
)
from raflora.common.modes import TrainedParts
from raflora.worker.agent.context import JoinTerms, WorkerContext
from raflora.worker.agent.guard import validation
from raflora.worker.agent.messages import Blob, FinalAdapter
from raflora.worker.agent.transport.downloads import SliceCache
from raflora.worker.trainer_protocol import End, Evaluate, RemainderFile

STALL_SECONDS = 300.0  # without a chunk; the operator may stop the coordinator when the federation ends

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
    context: WorkerContext,
    terms: JoinTerms,
    result: FinalAdapter,
    folder: Path | None = None,
    *,
    is_whole: bool = False,
) -> Evaluate:
    """Download an adapter into the caches or a folder, and locate it. Raises AdapterMismatch or Unavailable."""
    validation.check_result(result)
    most = terms.global_rank if is_whole or terms.trained_parts is TrainedParts.CORE else terms.max_rank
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
    max_seconds = context.config.policy.max_task_seconds
    path = await fetch_unless_stalled(own or context.slices, result.adapter, max_seconds)
    remainder = None
    if result.remainder is not None:
        found = await fetch_unless_stalled(own or context.remainders, result.remainder, max_seconds)
        remainder = RemainderFile(str(found.absolute()), terms.global_rank)
    return Evaluate(
        slice_path=str(path.absolute()),
        lora_rank=result.lora_rank,
        scaling=result.scaling,
        wire_dtype=terms.wire_dtype.value,
        remainder=remainder,
    )


async def fetch_unless_stalled(cache: SliceCache, blob: Blob, max_seconds: float) -> Path:
    """Download a blob while its chunks keep arriving. Raises Unavailable, after which another call resumes it."""
    now = asyncio.get_running_loop().time
    stall = asyncio.timeout(STALL_SECONDS)

    def extend() -> None:
        if not stall.expired():
            stall.reschedule(now() + STALL_SECONDS)

    try:
        async with asyncio.timeout(max_seconds), stall:
            return await cache.fetch(blob, extend)
    except TimeoutError:
        why = f"made no progress for {STALL_SECONDS:g} s" if stall.expired() else "exceeded policy.max_task_seconds"
        raise Unavailable(f"the download of the adapter {why}") from None


def read_result(given: Evaluate, spec: AdapterSpec) -> tuple[Adapter, Remainder]:
    """Read a downloaded rank slice and its remainder."""
    rank = given.lora_rank
    layout = Layout(core_spec(spec, rank) if given.trains_core else spec, rank, WireDtype(given.wire_dtype))
    adapter = decode(Path(given.slice_path).read_bytes(), layout, "the federation's adapter")
    if given.remainder is None:
        return adapter, NO_REMAINDER
    rest = RemainderLayout(spec, rank, given.remainder.global_rank)
    if given.remainder.is_exact:
        return adapter, decode_exact_remainder(Path(given.remainder.path).read_bytes(), rest)
    return adapter, decode_remainder(Path(given.remainder.path).read_bytes(), rest, "the federation's remainder")
