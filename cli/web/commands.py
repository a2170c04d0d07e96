"""The commands that the dashboard shows, completed with the flags that reach its coordinator."""

import re
from dataclasses import dataclass
from typing import Any

VIEWING = ("status", "clients", "rounds", "data", "health", "export")
OPERATING = (
    *("set", "set-rank", "pause", "resume", "stop", "rollback", "close-round", "abort-round", "evict"),
    *("site remove", "audit --all-sites"),
)
# A whole text, or a part of one between backticks.
_COMMAND = re.compile(rf"(?:^|(?<=`))raflora ({'|'.join((*VIEWING, *OPERATING))})(?: [^`]*)?(?=`|$)")


@dataclass(frozen=True)
class CommandFlags:
    """The connection flags of an observer's and of the operator's commands, as a shell reads them."""

    viewing: str = ""
    operating: str = ""

    def added_to(self, content: Any) -> Any:
        """Return a text, or lists and dicts of texts, with the flags after each command that calls the coordinator."""
        match content:
            case str():
                return _COMMAND.sub(self._completed, content)
            case list():
                return [self.added_to(each) for each in content]
            case dict():
                return {name: self.added_to(each) for name, each in content.items()}
            case _:
                return content

    def _completed(self, command: re.Match[str]) -> str:
        return f"{command[0]} {self.viewing if command[1] in VIEWING else self.operating}".rstrip()
