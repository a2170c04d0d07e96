"""The record of consent: the full text of all that a site has agreed to send, in its state folder.

It never holds a record's text, so opt-outs and `raflora delete-texts` leave it as it is.
"""

import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from raflora.cli.joining.lines import section
from raflora.common.system.durable import write_durably
from raflora.common.text.timestamps import format_timestamp
from raflora.worker.agent.guard.agreed_protection import CONSENT_FILE

_WIDTH = 100


def record_consent(state_dir: Path, header: Iterable[str], sections: Mapping[str, Sequence[str]]) -> None:
    """Add a consent to the record, after all earlier ones."""
    body = (text for heading, lines in sections.items() for text in section(heading, lines, _WIDTH))
    entry = "\n".join([*section("agreed", [format_timestamp(time.time())], _WIDTH), *header, *body])
    text = "\n".join(filter(None, (read_consent(state_dir), f"{entry}\n")))
    write_durably(state_dir / CONSENT_FILE, text.encode(errors="replace"))


def read_consent(state_dir: Path) -> str:
    """Return the record, which is empty if the site has not joined with `--join`."""
    file = state_dir / CONSENT_FILE
    return file.read_text(encoding="utf-8", errors="replace") if file.exists() else ""
