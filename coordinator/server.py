"""Assembly and main loop of a coordinator: state lock, journal, blobs, engine, gRPC, health checks and reflection."""

import asyncio
import signal
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import grpc
import grpc.aio
import structlog
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from raflora.common.errors import ConfigError, NotLeader, TooBusy, Unavailable
from raflora.common.system.processes import most_connections
from raflora.common.transport.channel import Keepalive, rotating_server_credentials, server_options
from raflora.coordinator.actions import ActionLog
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.failover.leadership import Leadership
from raflora.coordinator.failover.standby_server import LeaderCandidate, LeaderResources, unless_stopped
from raflora.coordinator.federation.state import State
from raflora.coordinator.global_adapter.publishing import PublishedAdapter
from raflora.coordinator.global_adapter.warm_start import AdapterReader
from raflora.coordinator.identity.security import Security, security_of
from raflora.coordinator.log_throttle import LogThrottle
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.service import CoordinatorService
from raflora.coordinator.servicers import streams
from raflora.coordinator.servicers.access import AccessInterceptor
from raflora.coordinator.servicers.admin import AdminServicer
from raflora.coordinator.servicers.federation import FederationServicer
from raflora.coordinator.servicers.identity import IdentityServicer
from raflora.coordinator.servicers.interceptor import ErrorInterceptor
from raflora.coordinator.servicers.metrics import MetricsCollector, show_metrics
from raflora.coordinator.servicers.status import StatusServicer
from raflora.coordinator.settings_checks import as_founded, check_settings
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.coordinator.stores.database import public_name, sqlite_file
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.lock import lock_state_folder
from raflora.coordinator.stores.object_store.bucket import REST_SECONDS, Bucket
from raflora.coordinator.stores.object_store.cached import CachedBlobs
from raflora.coordinator.stores.object_store.owner import Owner, claim_state_folder
from raflora.coordinator.stores.replay import replay
from raflora.coordinator.watching.progress_log import log_progress
from raflora.coordinator.watching.tracking import track, trackers_of
from raflora.v1 import (
    admin_pb2,
    admin_pb2_grpc,
    federation_pb2,
    identity_pb2,
    identity_pb2_grpc,
    status_pb2,
    status_pb2_grpc,
)

_DISK_THREADS = 32  # most of them wait for fsync, and the kernel batches concurrent calls
_GRACE_SECONDS = 10.0  # for calls in progress during a graceful shutdown
_FAILED_GRACE_SECONDS = 1.0  # after a failure: long enough to notify health watchers and to send responses
SERVICES = (
    federation_pb2.DESCRIPTOR.services_by_name["FederationService"].full_name,
    status_pb2.DESCRIPTOR.services_by_name["StatusService"].full_name,
    admin_pb2.DESCRIPTOR.services_by_name["AdminService"].full_name,
)
IDENTITY_SERVICE = identity_pb2.DESCRIPTOR.services_by_name["IdentityService"].full_name  # only with the built-in CA
log = structlog.get_logger()


async def run_coordinator(
    config: CoordinatorConfig,
    *,
    on_published: Callable[[PublishedAdapter], None] | None = None,
    on_best: Callable[[PublishedAdapter], None] | None = None,
    on_listening: Callable[[str], None] | None = None,
    wall_clock: Callable[[], float] = time.time,
    read_adapter: AdapterReader | None = None,
) -> None:
    """Run a coordinator until SIGTERM or SIGINT.

    With a PostgreSQL journal, the coordinator starts serving once it is the leader.

    Args:
        config: The federation's settings.
        on_published: Called in a thread after each round.
        on_best: Called in another thread once at startup, and whenever an evaluation finds a new best adapter.
        on_listening: Called with the address once the server accepts calls.
        wall_clock: Returns Unix time in seconds. Used only for the validity of certificates.
        read_adapter: Reads the folder in `adapter.initial`. Required for a warm start.

    Raises:
        ConfigError, StateInUse, CorruptStore: The coordinator cannot start.
        StorageFailed: The disk failed to persist data. Raised immediately, so that nothing more is acknowledged.
        NotLeader: The leadership was lost. The process must restart, because its threads may still be running.
    """
    check_settings(config)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(_DISK_THREADS, thread_name_prefix="disk"))
    security = security_of(config.server, wall_clock)
    given = _RunOptions(security, on_published, on_best, on_listening, read_adapter)
    if config.store.journal and sqlite_file(config.store.journal) is None:
        await _run_as_leader(config, given)
        return
    with lock_state_folder(config.state_dir):
        journal_url = config.store.journal or f"sqlite:///{config.state_dir / 'journal.sqlite'}"
        await _run(config, given, config.state_dir, lambda: SqlJournal(journal_url))


@dataclass(frozen=True)
class _RunOptions:
    """The parts of a run that do not depend on its storage: authentication and callbacks."""

    security: Security
    on_published: Callable[[PublishedAdapter], None] | None
    on_best: Callable[[PublishedAdapter], None] | None
    on_listening: Callable[[str], None] | None
    read_adapter: AdapterReader | None = None
    stopping: asyncio.Event | None = None  # set up early when the coordinator has to wait for the leader lock


async def _run_as_leader(config: CoordinatorConfig, given: _RunOptions) -> None:
    journal = SqlJournal(config.store.journal)
    stopping = _stop_on_signals()
    given = replace(given, stopping=stopping)
    try:
        waiting = LeaderCandidate(config, journal, lambda server: _bind(server, config.server.listen, given.security))
        async with waiting.first_place(stopping) as resources:
            if resources is None:
                return
            server = config.server.model_copy(update={"listen": waiting.address or config.server.listen})
            config = config.model_copy(update={"server": server})
            cleanup = asyncio.create_task(resources.tidy(config.state_dir))
            try:
                await _run(config, given, resources.folder, lambda: journal, resources)
            finally:
                cleanup.cancel()
    except (NotLeader, TooBusy, Unavailable) as error:
        if stopping.is_set():
            return  # shutting down anyway, so no restart is needed
        if isinstance(error, NotLeader):
            raise
        raise NotLeader(f"this coordinator could not continue: {error}") from error
    finally:
        journal.close()


async def _run(
    config: CoordinatorConfig,
    given: _RunOptions,
    folder: Path,
    open_journal: Callable[[], SqlJournal],
    resources: LeaderResources | None = None,
) -> None:
    """Serve from a state folder that no other process writes to."""
    blobs = FileBlobs(folder / "blobs")
    leadership = resources.leadership if resources else None
    journal_name = public_name(config.store.journal) if config.store.journal else ""
    owner = Owner(config.name, leadership.journal_name if leadership else journal_name)
    claim_state_folder(folder, owner, blobs)
    blobs.sweep()
    journal = open_journal()
    try:
        replayed = resources.replayed if resources else replay(config.name, journal)
        if config.store.blobs:
            opening = _in_object_store(config, replayed.state, folder, owner, leadership)
            opened = await unless_stopped(given.stopping or asyncio.Event(), opening, leadership)
            if opened is None:
                return
            blobs = opened
        config = _with_initial_settings(config, replayed.state, blobs)
        here = config.model_copy(update={"state_dir": folder})
        service = CoordinatorService(
            here,
            journal,
            blobs,
            given.on_published,
            given.security,
            on_best=given.on_best,
            replayed=replayed,
            read_adapter=given.read_adapter,
        )
        service.leadership = leadership
        try:
            await _serve(config, service, given)
        except BaseExceptionGroup as group:
            raise service.engine.not_first or _first_of(group) from group
        finally:
            service.close()
    finally:
        journal.close()


async def _serve(config: CoordinatorConfig, service: CoordinatorService, given: _RunOptions) -> None:
    trackers = trackers_of(config)
    gate = service.security.gate
    issuer = service.security.issuer
    access = AccessInterceptor(gate)
    actions = ActionLog(config)
    confirm = None if service.leadership is None else service.leadership.confirm
    server = grpc.aio.server(
        interceptors=[ErrorInterceptor(service.engine.end_with, confirm), access],
        options=server_options(Keepalive(), most_connections()),
    )
    served = SERVICES if issuer is None else (*SERVICES, IDENTITY_SERVICE)
    streams.add_to_server(FederationServicer(service), server)
    status_pb2_grpc.add_StatusServiceServicer_to_server(StatusServicer(service, actions), server)
    admin_pb2_grpc.add_AdminServiceServicer_to_server(AdminServicer(service, actions), server)
    if issuer is not None:
        identity = IdentityServicer(issuer, lambda: service.engine.now)
        identity_pb2_grpc.add_IdentityServiceServicer_to_server(identity, server)
    healthy = health.aio.HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(healthy, server)
    if config.server.reflection:
        reflection.enable_server_reflection((*served, health.SERVICE_NAME, reflection.SERVICE_NAME), server)
    address = _bind(server, config.server.listen, service.security)
    stopping = given.stopping or _stop_on_signals()
    async with asyncio.TaskGroup() as group:
        running = [group.create_task(service.run()), group.create_task(log_progress(service))]
        running += [group.create_task(access.watch()), group.create_task(actions.forward())]
        if service.leadership is not None:
            running.append(group.create_task(service.leadership.watch()))
        running.append(group.create_task(track(service, trackers)))
        running.append(group.create_task(show_metrics(config.metrics, MetricsCollector(service))))
        await service.has_rules.wait()  # otherwise a worker could see an extended federation as finished
        await server.start()
        for name in ("", *served):
            await healthy.set(name, health_pb2.HealthCheckResponse.SERVING)
        log.info("listening", address=address, security=service.security.sentence, status=service.explanation())
        if given.on_listening is not None:
            given.on_listening(address)
        try:
            await stopping.wait()
            log.info("stopping")
        finally:
            await healthy.enter_graceful_shutdown()
            service.engine.changes.end()
            await server.stop(_GRACE_SECONDS if stopping.is_set() else _FAILED_GRACE_SECONDS)
            for task in running:
                task.cancel()
            await asyncio.to_thread(trackers.close)


async def _in_object_store(
    config: CoordinatorConfig, state: State, folder: Path, owner: Owner, leadership: Leadership | None
) -> FileBlobs:
    """Open the blobs in the object store, which other coordinators share. Waits if only the store has the manifest.

    Raises ConfigError if obstore is not installed, or if the location belongs to another federation, including the one
    that this federation is a copy of.
    """
    bucket = Bucket(config.store.blobs)
    digest = state.manifest_digest
    bucket.connect()
    here = f"{socket.gethostname()}:{config.state_dir.absolute()}"
    owner = Owner(config.name, owner.journal or here, state.copy_id)
    blobs = CachedBlobs(folder / "blobs", bucket, owner, digest, leadership.check if leadership else lambda: None)
    with suppress(TooBusy):  # the claim is repeated when the store is reachable again
        await asyncio.to_thread(blobs.claim)
    throttle = LogThrottle()
    while digest:
        try:
            await asyncio.to_thread(blobs.verify, digest)
            break
        except TooBusy as error:
            if throttle.unsaid("manifest", time.monotonic()) >= 0:
                log.error("nothing can begin without the manifest", why=str(error))
            await asyncio.sleep(REST_SECONDS)
    return blobs


def _with_initial_settings(config: CoordinatorConfig, state: State, blobs: FileBlobs) -> CoordinatorConfig:
    """Return the settings, with the frozen ones reset to their initial values if `store.as_founded` is set."""
    digest = state.manifest_digest if config.store.as_founded else ""
    if not digest:
        return config
    original = as_founded(Manifest.from_content(blobs.verify(digest).read_bytes()), config)
    if original != config:
        log.info("going on with what the federation was founded with, where the settings say otherwise")
    return original


def _bind(server: grpc.aio.Server, listen: str, security: Security) -> str:
    try:
        if security.tls_credentials is None:
            port = server.add_insecure_port(listen)
        else:
            credentials = rotating_server_credentials(
                security.tls_credentials, asks_for_certificates=security.asks_for_certificates
            )
            port = server.add_secure_port(listen, credentials)
    except RuntimeError as error:
        raise ConfigError(
            f"server.listen: {listen} cannot be bound; is another coordinator running? ({error})"
        ) from None
    return listen if listen.startswith("unix:") else f"{listen.rpartition(':')[0]}:{port}"


def _first_of(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the error that stopped a task group. The group's other errors are consequences of it."""
    first = group.exceptions[0]
    return _first_of(first) if isinstance(first, BaseExceptionGroup) else first


def _stop_on_signals() -> asyncio.Event:
    stopping = asyncio.Event()
    loop = asyncio.get_running_loop()
    for kind in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(kind, stopping.set)
    return stopping
