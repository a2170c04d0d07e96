"""A simulation's federation, run by a real coordinator and real workers."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from coordinators import Observer, observing, serving

from raflora.cli.setup.spec import spec_json
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.events import AdapterPublished, FederationFounded, RoundOpened
from raflora.coordinator.server_config import ServerConfig
from raflora.coordinator.stores.event_codec import event_of
from raflora.coordinator.stores.journal import SqlJournal
from raflora.simulation.clients.local_work import LocalWork
from raflora.simulation.data.population import SimulatedClient
from raflora.v1 import admin_pb2, status_pb2
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig

JOIN_SECONDS = 200.0  # for processes that import torch; a bound, not an expectation


def served(config: CoordinatorConfig, folder: Path, work: LocalWork) -> CoordinatorConfig:
    """Adapt the simulation's settings for a real coordinator that reads the adapter spec from a file."""
    folder.mkdir()
    (folder / "spec.json").write_text(spec_json(work.spec, work.base_model_digest))
    return config.model_copy(
        update={
            "state_dir": folder,
            "server": ServerConfig(listen="127.0.0.1:0"),
            "adapter": config.adapter.model_copy(update={"spec": folder / "spec.json"}),
        }
    )


async def until(observer: Observer, is_so: Callable[[status_pb2.FederationStatus], bool]) -> None:
    """Watch the federation until its status satisfies `is_so`."""
    async for answer in observer.status.WatchStatus(status_pb2.WatchStatusRequest(), timeout=JOIN_SECONDS):
        if is_so(answer.status):
            return


async def serve(
    config: CoordinatorConfig, clients: tuple[SimulatedClient, ...], worker_of: Callable[..., WorkerConfig]
) -> None:
    """Run the federation over gRPC. As in the simulation, no round opens until every client has joined."""
    async with serving(config) as address, observing(address) as observer:
        await until(observer, lambda status: status.phase != status_pb2.PHASE_WAITING_FOR_SPEC)
        await observer.admin.Pause(admin_pb2.PauseRequest())
        async with asyncio.TaskGroup() as group, asyncio.timeout(JOIN_SECONDS):
            for client in clients:
                group.create_task(work(worker_of(address, client)))
            await until(observer, lambda status: status.clients_known == len(clients))
            await observer.admin.Resume(admin_pb2.ResumeRequest())


def told_by(journal_file: Path) -> tuple[str, list[tuple[str, ...]], list[str]]:
    """A journal's manifest digest, the cohorts it drew and the adapters it published."""
    journal = SqlJournal(f"sqlite:///{journal_file}")
    try:
        events = [event_of(entry) for entry in journal.read("points")]
    finally:
        journal.close()
    (manifest,) = [event.manifest_digest for event in events if isinstance(event, FederationFounded)]
    cohorts = [tuple(client for client, _ in event.cohort) for event in events if isinstance(event, RoundOpened)]
    return manifest, cohorts, [event.adapter_digest for event in events if isinstance(event, AdapterPublished)]
