"""Each adapter's latest identifier test at this site, for whoever exports the adapter later.

A result holds only counts and a verdict, so it outlasts `raflora delete-texts` and opt-outs, as the weights do.
"""

import json
from pathlib import Path

from raflora.common.reports.leakage import Verdict
from raflora.common.system.digests import digest_of_file
from raflora.common.system.durable import write_durably
from raflora.worker.peft_format import WEIGHTS_FILE
from raflora.worker.recitation import Recitation

_FOLDER = "identifier-tests"
_AUDIT_FIRST = "Run `raflora audit` at each site before you share it."
_OTHER_SITES = "Each other site must test its own records."


def record_identifier_test(state_dir: Path, adapter: Path, found: Recitation, verdict: Verdict | None = None) -> None:
    """Store the result for the weights in this adapter's folder, in place of their earlier one.

    `verdict` is that of all tests of an audit. The test at the end of a run has none.
    """
    content = {"result": found.line, "is_clean": found.is_clean, "verdict": verdict}
    write_durably(_path_for(state_dir, adapter), json.dumps(content).encode())


def identifier_test_line(state_dir: Path, adapter: Path) -> str:
    """Return the line that says what is known of these weights. It is a warning unless an audit has found nothing."""
    try:
        content = json.loads(_path_for(state_dir, adapter).read_bytes())
        result, is_clean, verdict = content["result"], content["is_clean"], content["verdict"]
    except (OSError, ValueError, KeyError, TypeError):
        return f"warning: this site has no identifier test of this adapter. {_AUDIT_FIRST}"
    if verdict is None:
        return f"warning: this adapter has only the short test at the end of this site's run. {result} {_AUDIT_FIRST}"
    level = "note" if is_clean and verdict in (Verdict.PASSED, Verdict.TOO_SMALL) else "warning"
    return f"{level}: audit at this site: {verdict}. {result} {_OTHER_SITES}"


def _path_for(state_dir: Path, adapter: Path) -> Path:
    return state_dir / _FOLDER / f"{digest_of_file(adapter / WEIGHTS_FILE)}.json"
