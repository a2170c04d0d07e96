"""The secure aggregation that a site has consented to or taken part in. Only its own settings can weaken that.

Joining writes the terms into the site's policy. A term that the policy leaves unset follows from the state folder.
"""

import re
from dataclasses import dataclass
from pathlib import Path

from raflora.common.secure_aggregation.roster import MIN_ORGANISATIONS
from raflora.common.text import disclosure
from raflora.worker.agent.guard.policy import PolicyRefused, check_secure_aggregation
from raflora.worker.agent.messages import HandshakeResult
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state import egress

CONSENT_FILE = "consent.txt"
_SUMS = re.compile(disclosure.SUMS_OF.format(r"(\d+)"))


@dataclass(frozen=True)
class _Terms:
    min_organisations: int  # in a sum; 0: no secure aggregation
    sums_reports: bool


def check_agreed_protection(config: WorkerConfig, handshake: HandshakeResult) -> None:
    """Raise PolicyRefused if the federation protects this site less than its policy, or than before. Blocking."""
    policy = config.policy
    earlier = _Terms(0, sums_reports=False) if config.evaluator else _terms_in(config.state_dir)
    kept: dict[str, int] = {"require_masked": earlier.min_organisations > 0}
    if handshake.protection.is_masked:
        kept |= {"min_organisations": earlier.min_organisations}
    unset = {name: value for name, value in kept.items() if value and name not in policy.model_fields_set}
    check_secure_aggregation(policy.model_copy(update=unset), handshake)
    reads_reports = handshake.protection.is_masked and not handshake.sums_reports
    if reads_reports and earlier.sums_reports and policy.may_send_own_results is None:
        raise PolicyRefused(
            "site policy: this site's test results have left it only in secure sums, but this federation's coordinator "
            "reads them; the site can set policy.may_send_own_results to true to agree, or to false to send none"
        )


def mark_of(handshake: HandshakeResult) -> str:
    """Return the words for a join in the egress log. The usual minimum needs none, since masked entries imply it."""
    fewest = handshake.min_organisations
    return f"; {disclosure.SUMS_OF.format(fewest)}" if fewest > MIN_ORGANISATIONS else ""


def _terms_in(state_dir: Path) -> _Terms:
    """Return the strongest terms in the record of consent and in the egress log."""
    entries = egress.read_entries(state_dir)[0]
    masked = {entry["kind"] for entry in entries if entry["words"].startswith(egress.MASKED)}
    has_summed = bool(masked) or any(entry["kind"] == "masking" for entry in entries)
    joins = [entry["words"] for entry in entries if entry["kind"] == "join"]
    file = state_dir / CONSENT_FILE
    consent = file.read_text(encoding="utf-8", errors="replace").split() if file.exists() else []
    stated = map(int, _SUMS.findall(" ".join([*joins, *consent])))
    return _Terms(max([MIN_ORGANISATIONS * has_summed, *stated]), sums_reports="evaluation" in masked)
