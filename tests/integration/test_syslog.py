"""Actions and security events reach syslog, also if it was down when they happened."""

import asyncio
import re
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from coordinators import config_of
from structlog.testing import capture_logs

from raflora.coordinator.actions import ActionLog, record_action
from raflora.coordinator.syslog_forwarder import SECURITY


@dataclass(frozen=True)
class Syslog:
    """A syslog server that is down until it is started."""

    server: socket.socket
    address: Any

    @property
    def setting(self) -> str:
        return self.address if isinstance(self.address, str) else f"127.0.0.1:{self.address[1]}"

    def start(self) -> None:
        self.server.bind(self.address)
        self.server.settimeout(60)

    async def received(self, count: int) -> list[str]:
        return [(await asyncio.to_thread(self.server.recv, 4096)).decode() for _ in range(count)]


@pytest.fixture(params=[socket.AF_UNIX, socket.AF_INET], ids=["socket", "UDP"])
def syslog(request: pytest.FixtureRequest) -> Iterator[Syslog]:
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        free = probe.getsockname()
    # The path of a socket must be short.
    with TemporaryDirectory() as folder, socket.socket(request.param, socket.SOCK_DGRAM) as server:
        yield Syslog(server, f"{folder}/log" if request.param == socket.AF_UNIX else free)


@asynccontextmanager
async def forwarding(folder: Path, syslog: Syslog) -> AsyncIterator[None]:
    task = asyncio.create_task(ActionLog(config_of(folder, syslog=syslog.setting, state_dir=str(folder))).forward())
    await asyncio.sleep(0)  # lets the task start
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()


async def test_a_failed_send_is_logged_and_repeated(syslog: Syslog, tmp_path: Path) -> None:
    record_action(tmp_path, "ada", "first")
    with capture_logs() as logs:
        async with forwarding(tmp_path, syslog):
            SECURITY.warning("denied a call")
            async with asyncio.timeout(60):
                while not logs:
                    await asyncio.to_thread(int)
            syslog.start()
            action, event = await syslog.received(2)
    assert [entry["event"] for entry in logs] == ["security events do not reach syslog"]
    header = "raflora:" if isinstance(syslog.address, str) else r"1 \d{4}-\d\d-\d\dT[0-9:]{8}\+00:00 \S+ raflora - - -"
    assert re.fullmatch(rf'<38>{header} action {{"action": "first", .*}}', action)
    assert re.fullmatch(f"<36>{header} denied a call", event)


async def test_a_restart_sends_what_is_left_and_repeats_nothing(syslog: Syslog, tmp_path: Path) -> None:
    async with forwarding(tmp_path, syslog):
        record_action(tmp_path, "ada", "first")
        SECURITY.info("enrolled worker bob")
    syslog.start()
    async with forwarding(tmp_path, syslog):
        action, event = await syslog.received(2)
    async with forwarding(tmp_path, syslog):
        SECURITY.info("just before the end")
    [last] = await syslog.received(1)
    assert '"first"' in action
    assert event.endswith("enrolled worker bob")
    assert last.endswith("just before the end")
