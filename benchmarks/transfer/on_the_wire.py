"""Count the bytes that an upload with byte-plane compression takes between a worker and the coordinator."""

from pathlib import Path

from benchmarks.common.processes import Coordinator, settings_of
from benchmarks.common.relay import Way, relayed
from benchmarks.common.stand_in import StandIn, closing, first_tasks, write_noise
from benchmarks.load.uploads import RANK, spec_of
from raflora.common.lora.codec import Layout, WireDtype


async def share_of_planes(folder: Path, megabytes: int, seed: int) -> float:
    """Return the ratio of the transferred bytes to the file size, for one compressed bfloat16 upload."""
    spec = spec_of(megabytes, number_bytes=2)
    settings = settings_of(RANK, 2)
    settings["adapter"]["wire_dtype"] = "bfloat16"
    payload = write_noise(folder / "update", Layout(spec, RANK, WireDtype.BFLOAT16), seed)
    with Coordinator(folder / "coordinator", settings) as coordinator:
        up = Way()
        async with relayed(coordinator.address, there=up, back=Way()) as address:
            # The second client never submits, so the round stays open.
            clients = [StandIn(address, name, RANK, folder / name, "byte-planes") for name in ("a", "b")]
            async with closing(clients):
                task, _ = await first_tasks(clients, spec)
                before = up.passed_bytes
                await clients[0].send(task, payload)
                return (up.passed_bytes - before) / payload.blob.size_bytes
