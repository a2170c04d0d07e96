"""Forwards the action log and the events of `SECURITY` to syslog. What cannot be sent is kept and sent later.

A message may arrive twice. One is lost only if a UDP packet is dropped without an ICMP error, if the coordinator is
killed within a second of a security event, or if more than MAX_WAITING of those events wait.
"""

import asyncio
import json
import logging
import socket
import threading
import time
from collections import deque
from contextlib import suppress
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import structlog

from raflora.common.system.durable import write_durably
from raflora.coordinator.log_throttle import LogThrottle

SECURITY = logging.Logger("raflora.security")  # outside the hierarchy, so that only syslog gets it, at any log level
SECURITY.addHandler(logging.NullHandler())
MAX_WAITING = 10_000  # security events; actions wait in their own log
_FORWARDED_FILE = "actions.forwarded"  # in the state folder: how many bytes of the action log have gone to syslog
_WAITING_FILE = "security.waiting"  # in the state folder: the security events that have not
_FORWARD_SECONDS = 1.0  # between two passes, and the most that one takes
_REFUSAL_SECONDS = 0.25  # how long a host has to say that nothing listens on its UDP port
_UDP_BATCH = 50  # messages per such wait
_MAX_MESSAGE_BYTES = 32 << 10
_INFO = 38  # the priority values of the facility `auth`
_WARNING = 36
_UNKNOWN = "-"  # as in RFC 5424

log = structlog.get_logger()


class _Message(NamedTuple):
    priority: int
    time: str
    text: str


class SyslogForwarder(logging.Handler):
    """The sender to one syslog address, which is the path of a socket or HOST:PORT for UDP."""

    def __init__(self, address: str, *, actions_file: Path, state_dir: Path) -> None:
        super().__init__()
        self._address = address
        self._is_local = address.startswith("/")
        self._actions_file = actions_file
        self._state_dir = state_dir
        self._waiting: deque[_Message] = deque()
        self._saved: list[_Message] = []
        self._sent_bytes = 0
        self._passing = threading.Lock()
        self._throttle = LogThrottle()

    async def run(self) -> None:
        """Forward until canceled, beginning with what an earlier run has not sent."""
        try:
            self._sent_bytes = max(0, int((self._state_dir / _FORWARDED_FILE).read_text()))
        except OSError, ValueError:
            self._mark(0)
        with suppress(OSError, ValueError, TypeError):
            self._saved = [_Message(*each) for each in json.loads((self._state_dir / _WAITING_FILE).read_bytes())]
        self._waiting.extend(self._saved)
        SECURITY.addHandler(self)
        try:
            while True:
                await asyncio.to_thread(self._pass)
                await asyncio.sleep(_FORWARD_SECONDS)
        finally:
            SECURITY.removeHandler(self)
            await asyncio.to_thread(self._pass)

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a security event."""
        if len(self._waiting) >= MAX_WAITING:
            log.error("a security event is not forwarded, because too many wait for syslog", what=record.getMessage())
            return
        when = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="seconds")
        self._waiting.append(_Message(_WARNING if record.levelno > logging.INFO else _INFO, when, record.getMessage()))

    def _pass(self) -> None:
        with self._passing:
            for step in (self._send_new, self._save_waiting):
                try:
                    step()
                except (OSError, UnicodeError) as error:  # the latter for a malformed host name
                    if self._throttle.unsaid(step.__name__, time.monotonic()) >= 0:
                        log.error("security events do not reach syslog", syslog=self._address, why=str(error))

    def _send_new(self) -> None:
        size = 1 if self._is_local else _UDP_BATCH
        deadline = time.monotonic() + _FORWARD_SECONDS
        while time.monotonic() < deadline:
            if lines := self._unsent_actions(size):
                self._send([_of_action(line) for line in lines])
                self._mark(self._sent_bytes + sum(map(len, lines)))
            elif count := min(size, len(self._waiting)):
                self._send([self._waiting[number] for number in range(count)])
                for _ in range(count):
                    self._waiting.popleft()
            else:
                return

    def _mark(self, sent_bytes: int) -> None:
        self._sent_bytes = sent_bytes
        with suppress(OSError):  # on a full disk, the next start sends some actions again
            (self._state_dir / _FORWARDED_FILE).write_text(str(sent_bytes))

    def _unsent_actions(self, count: int) -> list[bytes]:
        size = self._actions_file.stat().st_size if self._actions_file.exists() else 0
        if self._sent_bytes > size:  # the log was replaced
            self._mark(0)
        if self._sent_bytes == size:
            return []
        with self._actions_file.open("rb") as actions:
            actions.seek(self._sent_bytes)
            return [line for line in islice(actions, count) if line.endswith(b"\n")]

    def _send(self, messages: list[_Message]) -> None:
        """Send the messages. Raises OSError if any of them is known not to have arrived."""
        family = socket.AF_UNIX
        target: str | tuple[object, ...] = self._address
        if not self._is_local:
            host, _, port = self._address.rpartition(":")
            family, *_, target = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, socket.SOCK_DGRAM) as connection:
            connection.settimeout(_REFUSAL_SECONDS)
            connection.connect(target)  # only a connected socket learns that a port is closed
            for message in messages:
                connection.send(self._encoded(message)[:_MAX_MESSAGE_BYTES])
            if not self._is_local:
                with suppress(TimeoutError):
                    connection.recv(1)

    def _encoded(self, message: _Message) -> bytes:
        """Return the message with an RFC 5424 header, or with a tag for a local socket: journald reads only that."""
        header = "raflora:" if self._is_local else f"1 {message.time} {socket.gethostname() or _UNKNOWN} raflora - - -"
        return f"<{message.priority}>{header} {message.text}".encode(errors="replace")

    def _save_waiting(self) -> None:
        if (waiting := list(self._waiting)) != self._saved:
            write_durably(self._state_dir / _WAITING_FILE, json.dumps(waiting).encode(), mode=0o600)
            self._saved = waiting


def _of_action(line: bytes) -> _Message:
    when = _UNKNOWN
    with suppress(ValueError, KeyError, TypeError):  # a line that a crash has torn
        when = datetime.fromisoformat(json.loads(line)["time"]).isoformat()
    return _Message(_INFO, when, f"action {line.decode(errors='replace').strip()}")
