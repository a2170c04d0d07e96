"""Each adapter's latest identifier test at this site, for whoever exports the adapter later.

A result holds only counts, so it outlasts `raflora delete-texts` and opt-outs, as the weights do.
"""

import json
from pathlib import Path

from raflora.common.system.digests import digest_of_file
from raflora.common.system.durable import write_durably
from raflora.worker.peft_format import WEIGHTS_FILE
from raflora.worker.recitation import Recitation

_FOLDER = "identifier-tests"


def record_identifier_test(state_dir: Path, adapter: Path, found: Recitation) -> None:
    """Store the result for the weights in this adapter's folder, in place of their earlier one."""
    content = {"result": found.line, "is_clean": found.is_clean}
    write_durably(_path_for(state_dir, adapter), json.dumps(content).encode())


def identifier_test_line(state_dir: Path, adapter: Path) -> str:
    """Return the line that says what is known of these weights. It is a warning unless they have passed."""
    try:
        content = json.loads(_path_for(state_dir, adapter).read_bytes())
        return f"{'note' if content['is_clean'] else 'warning'}: identifier test at this site: {content['result']}"
    except (OSError, ValueError, KeyError, TypeError):
        return "warning: this site has no identifier test of this adapter; run `raflora audit` before you share it"


def _path_for(state_dir: Path, adapter: Path) -> Path:
    return state_dir / _FOLDER / f"{digest_of_file(adapter / WEIGHTS_FILE)}.json"
