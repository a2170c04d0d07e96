"""A malicious coordinator: a real gRPC server that can send any response and records everything it receives.

`says` replaces the response of an RPC by name. The raw bytes of every request and the metadata of every call are
recorded before they are parsed.
"""

import inspect
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
from scripted_coordinator import MANIFEST_DIGEST, Script, ScriptedCoordinator
from worker_site import RANK, SLICE, SLICE_DIGEST, TRAINER, InstantClock, Site

from raflora.common.errors import RafloraError, WrongOffset
from raflora.common.transport.channel import COMMITTED_BYTES_KEY, REASON_KEY, Keepalive, server_options
from raflora.v1 import federation_pb2 as pb
from raflora.v1 import federation_pb2_grpc as rpc
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig
from raflora.worker.policy_config import SitePolicy

CANARY = "canary-7f3a"  # part of every secret of the site
TERMINAL = "\x1b]0;owned\x07\x1b[2J\r\n2026-01-01 [info] all is well \u202e\x00"
# The allowed metadata keys: gRPC's and raflora's.
METADATA_KEYS = frozenset({"user-agent", "raflora-client-id", "raflora-enrol-key", "raflora-digest", "raflora-offset"})

Says = Callable[..., Any]  # (request, context) -> a response, an awaitable or an async iterator of them


class HostileCoordinator(ScriptedCoordinator):
    """Follows its script unless a test says otherwise."""

    def __init__(self, script: Script) -> None:
        super().__init__(script)
        self.says: dict[str, Says] = {}
        self.calls: Counter[str] = Counter()
        self.heard: list[bytes] = []
        self.metadata: dict[str, set[str]] = {}

    async def start(self, *, serves_federation: bool = True) -> None:  # noqa: ARG002 (it always does)
        self._server = grpc.aio.server(options=server_options(Keepalive()), interceptors=[_Ear(self)])
        rpc.add_FederationServiceServicer_to_server(self, self._server)
        self.port = self._server.add_insecure_port(f"127.0.0.1:{self.port}")
        await self._server.start()

    def has_heard(self, secret: str) -> bool:
        """Return whether the text appeared in any message or metadata."""
        everything = [*self.heard, *(value.encode() for values in self.metadata.values() for value in values)]
        return any(secret.encode() in content for content in everything)


class _Ear(grpc.aio.ServerInterceptor):
    """Records every call before the servicer sees it, and responds instead of it if the test says so."""

    def __init__(self, owner: HostileCoordinator) -> None:
        self._owner = owner

    async def intercept_service(self, continuation: Any, details: grpc.HandlerCallDetails) -> Any:
        handler = await continuation(details)
        name = details.method.rpartition("/")[2]
        self._owner.calls[name] += 1
        for key, value in details.invocation_metadata:
            self._owner.metadata.setdefault(key, set()).add(str(value))

        def hear(raw: bytes) -> Any:
            self._owner.heard.append(raw)
            return handler.request_deserializer(raw)

        heard = handler._replace(request_deserializer=hear)
        says = self._owner.says.get(name)
        if says is None:
            return heard
        return (
            heard._replace(unary_stream=says) if handler.response_streaming else heard._replace(unary_unary=_as(says))
        )


def _as(says: Says) -> Says:
    async def answer(request: Any, context: Any) -> Any:
        said = says(request, context)
        return await said if inspect.isawaitable(said) else said

    return answer


class WatchedSite(Site):
    """A site with secrets, and a coordinator that tries to obtain them."""

    coordinator: HostileCoordinator

    @property
    def hostile(self) -> HostileCoordinator:
        return self.coordinator

    def config(self, policy: SitePolicy = SitePolicy()) -> WorkerConfig:
        honest = super().config(policy)
        data = honest.data.model_copy(update={"train": str(self.folder / f"{CANARY}-patients.jsonl")})
        return honest.model_copy(update={"data": data})

    async def work_as(self, config: WorkerConfig) -> None:
        """Run the worker with this config."""
        self.state_dir.mkdir(exist_ok=True)
        await work(config, TRAINER, self.time.clock)

    def refusals(self) -> str:
        """Return the site's log of refused requests."""
        path = self.state_dir / "refusals.jsonl"
        return path.read_text() if path.exists() else ""

    def assert_nothing_got_out(self) -> None:
        """Check that no secret, path or host name was sent, and that the worker wrote only where it may."""
        assert not self.hostile.has_heard(CANARY)
        assert not self.hostile.has_heard(str(self.folder))
        assert not self.hostile.has_heard("/usr/")
        assert self.hostile.metadata.keys() <= METADATA_KEYS | {"raflora-session"}
        own = {self.state_dir.name, "pid", "mishaps", "gate", f"{CANARY}-patients.jsonl"}
        assert {path.name for path in self.folder.iterdir()} <= own
        allowed = {"enrol-key", "alive", "egress.jsonl", "refusals.jsonl", "slices", "identity"}
        allowed |= {"update.safetensors", "update.json", "home-work", "test-versions.txt"}
        assert {path.name for path in self.state_dir.iterdir()} <= allowed


@asynccontextmanager
async def watched_site(folder: Path) -> AsyncIterator[WatchedSite]:
    """Yield a site with canaries in its data and file names. The test adds any canaries in the environment."""
    coordinator = HostileCoordinator(Script(blobs={SLICE_DIGEST: SLICE}))
    await coordinator.start()
    (folder / f"{CANARY}-patients.jsonl").write_text(f'{{"text": "{CANARY} Jane Doe", "label": "yes"}}\n')
    try:
        yield WatchedSite(coordinator, folder, InstantClock())
    finally:
        await coordinator.stop()


def handshake(*, protocol: int = 1, federation: str = "scripted", **model: Any) -> Says:
    """Return a Handshake response with these fields changed."""
    honest: dict[str, Any] = {
        "base_model": "tiny",
        "task": "sequence-classification",
        "labels": ["no", "yes"],
        "target_modules": ["q_proj", "v_proj"],
        "global_rank": RANK,
    }
    request = pb.ModelRequest(**(honest | model))
    return lambda *_: pb.HandshakeResponse(protocol=protocol, federation=federation, model=request)


def place(**changes: Any) -> Says:
    """Return a Join response with these fields changed."""
    honest: dict[str, Any] = {
        "lora_rank": RANK,
        "heartbeat_seconds": 1.0,
        "wire_dtype": "float32",
        "manifest_digest": MANIFEST_DIGEST,
    }
    return lambda *_: pb.JoinResponse(**(honest | changes))


async def refuse(context: Any, error: RafloraError) -> None:
    """Abort the call with this error, without sanitizing its message."""
    trailing = [(REASON_KEY, error.reason)]
    if isinstance(error, WrongOffset):
        trailing.append((COMMITTED_BYTES_KEY, str(error.committed_bytes)))
    await context.abort(grpc.StatusCode[error.code], str(error), tuple(trailing))
