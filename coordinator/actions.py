"""The action log: who changed the federation, its sites or its access, and who downloaded an adapter.

It is a hash-chained file in the CA's folder, where `raflora site` and `raflora access` write without a coordinator, or
else in the state folder. The coordinator forwards it to syslog, together with the events of `SECURITY`.
"""

import asyncio
from datetime import UTC, datetime
from pathlib import Path

import structlog

from raflora.common.auth.chained_log import append
from raflora.common.text.formatting import plain
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.identity.caller import current_caller
from raflora.coordinator.syslog_forwarder import SECURITY, SyslogForwarder

ACTIONS_FILE = "actions.jsonl"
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
            SECURITY.warning("unrecorded action of %s: %s", person, plain(f"{action}: {outcome}", _MAX_CHARS))

    async def forward(self) -> None:
        """Send security events to syslog until canceled, beginning with the actions that have not been sent."""
        if address := self._config.syslog:
            file = self._folder / ACTIONS_FILE
            await SyslogForwarder(address, actions_file=file, state_dir=self._config.state_dir).run()
