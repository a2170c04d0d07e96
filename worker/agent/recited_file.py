"""The result of a site's latest identifier test, in its state folder. It quotes the identifiers, so it stays there."""

import json
from dataclasses import asdict
from pathlib import Path

from raflora.common.system.durable import write_durably
from raflora.worker.agent.stored_texts import RECITED_FILE
from raflora.worker.recitation import Recitation


def write_recited(state_dir: Path, title: str, found: Recitation) -> None:
    """Store what the adapter with this title recites, in place of any earlier result."""
    content = {"adapter": title, "result": found.line, "recited": [*map(asdict, found.recited)]}
    write_durably(state_dir / RECITED_FILE, json.dumps(content, indent=1, ensure_ascii=False).encode(), mode=0o600)


def recited_warning(state_dir: Path) -> str:
    """Return a warning without any identifier if the latest test found recited values, and otherwise ""."""
    path = state_dir / RECITED_FILE
    try:
        content = json.loads(path.read_bytes())
        if not content["recited"]:
            return ""
        tested = f"this site's latest identifier test was of {content['adapter']}."
        return f"{tested} {content['result']} Read which in {path}"
    except FileNotFoundError:
        return ""
    except (OSError, ValueError, KeyError, TypeError):
        return f"{path} cannot be read; run `raflora audit` before you share the adapter"
