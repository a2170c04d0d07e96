"""The action log: who changed the federation, its sites or its access, and who downloaded an adapter.

It is a hash-chained file in the CA's folder, where `raflora site` and `raflora access` write without a coordinator, or
else in the state folder. The coordinator forwards it to syslog, together with the events of `SECURITY`.
"""

import asyncio
import logging
import socket
from datetime import UTC, datetime
from logging.handlers import SysLogHandler
from pathlib import Path

import structlog

from raflora.common.auth.chained_log import append
from raflora.common.text.formatting import plain
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.identity.caller import current_caller

ACTIONS_FILE = "actions.jsonl"
SECURITY = logging.Logger("raflora.security")  # outside the hierarchy, so that only syslog gets it, at any log level
SECURITY.addHandler(logging.NullHandler())
_FORWARDED_FILE = "actions.forwarded"  # in the state folder: how many bytes of the log have gone to syslog
_FORWARD_SECONDS = 1.0
_MAX_CHARS = 500

log = structlog.get_logger()


def record_action(folder: Path, person: str, action: str, outcome: str = "done") -> None:
    """Durably append an action."""
    time = datetime.now(UTC).isoformat(timespec="seconds")
    words = {"person": person, "action": action, "outcome": outcome}
    append(folder / ACTIONS_FILE, {"time": time, **{name: plain(text, _MAX_CHARS) for name, text in words.items()}})


class ActionLog:
    """A running coordinator's side of the log. `config` is that of the settings, not of a leader's term."""

    def __init__(self, config: CoordinatorConfig) -> None:
        self._config = config
        self._folder = config.server.identity.folder if config.server.identity else config.state_dir

    async def record(self, action: str, outcome: str = "done") -> None:
        """Record an action of the current caller. A full disk must not keep an operator from acting."""
        person = str(caller.certificate.subject) if (caller := current_caller()) else "a caller without a certificate"
        try:
            await asyncio.to_thread(record_action, self._folder, person, action, outcome)
        except OSError as error:
            log.error("an action is not recorded", person=person, action=action, outcome=outcome, why=str(error))

    async def forward(self) -> None:
        """Send security events to syslog until canceled, beginning with the actions that have not been sent."""
        while self._config.syslog:
            try:
                await self._forward_to(await asyncio.to_thread(_handler_for, self._config.syslog))
            except OSError as error:
                log.error("security events do not reach syslog", syslog=self._config.syslog, why=str(error))
                await asyncio.sleep(60 * _FORWARD_SECONDS)

    async def _forward_to(self, handler: SysLogHandler) -> None:
        SECURITY.addHandler(handler)
        try:
            while True:
                await asyncio.to_thread(self._send_new_actions)
                await asyncio.sleep(_FORWARD_SECONDS)
        finally:
            SECURITY.removeHandler(handler)
            handler.close()

    def _send_new_actions(self) -> None:
        file = self._folder / ACTIONS_FILE
        mark = self._config.state_dir / _FORWARDED_FILE
        size = file.stat().st_size if file.exists() else 0
        sent = mark.read_text() if mark.exists() else ""
        start = int(sent) if sent.isdigit() and int(sent) <= size else 0
        if start < size:
            with file.open("rb") as actions:
                actions.seek(start)
                lines = [line for line in actions if line.endswith(b"\n")]
            for line in lines:
                SECURITY.info("action %s", line.decode(errors="replace").strip())
            mark.write_text(str(start + sum(map(len, lines))))


def _handler_for(address: str) -> SysLogHandler:
    host, _, port = address.rpartition(":")
    target = address if address.startswith("/") else (host.strip("[]"), int(port))
    handler = SysLogHandler(target, SysLogHandler.LOG_AUTH, socket.SOCK_DGRAM)
    handler.ident = "raflora: "
    handler.append_nul = False
    return handler
