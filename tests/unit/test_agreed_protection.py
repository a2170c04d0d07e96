"""A site with hand-written settings keeps the secure aggregation that it has had, until its settings say otherwise."""

from contextlib import nullcontext

import pytest

from raflora.worker.agent.guard.agreed_protection import check_agreed_protection, mark_of
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.guard.policy_file import with_policy_file
from raflora.worker.agent.messages import HandshakeResult, ModelRequest
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state import egress


def federation(fewest, *, sums_reports=True):
    model = ModelRequest("tiny", "", "causal-lm", (), ("q",), (), 8, 0)
    return HandshakeResult(1, "fed", model, min_organisations=fewest, sums_reports=sums_reports and fewest > 0)


PLAIN, THREE, FOUR = map(federation, (0, 3, 4))
OWN_REPORTS = federation(3, sums_reports=False)
UPDATE = egress.EgressEntry("update", words=egress.MASKED)
REPORT = egress.EgressEntry("evaluation", words=egress.MASKED)
JOINED_FOUR = egress.EgressEntry("join", words=mark_of(FOUR))


@pytest.mark.parametrize("has_policy_file", [False, True])
@pytest.mark.parametrize(
    ("sent", "policy", "offered", "refusal"),
    [
        (egress.EgressEntry("update"), {}, PLAIN, ""),
        (UPDATE, {}, THREE, ""),
        (UPDATE, {}, OWN_REPORTS, ""),
        (UPDATE, {}, PLAIN, "require_masked = false"),
        (UPDATE, {"min_organisations": 3}, PLAIN, "require_masked = false"),
        (egress.EgressEntry("update", words=egress.MASKED_PRIVATE), {}, PLAIN, "require_masked = false"),
        (egress.EgressEntry(egress.STATISTICS, words=egress.MASKED), {}, PLAIN, "require_masked = false"),
        (egress.EgressEntry("masking"), {}, PLAIN, "require_masked = false"),
        (UPDATE, {"require_masked": False}, PLAIN, ""),
        (JOINED_FOUR, {}, FOUR, ""),
        (JOINED_FOUR, {}, THREE, "policy.min_organisations = 3"),
        (JOINED_FOUR, {"min_organisations": 3}, THREE, ""),
        (JOINED_FOUR, {"require_masked": False}, PLAIN, ""),
        (REPORT, {}, OWN_REPORTS, "may_send_own_results"),
        (REPORT, {"may_send_own_results": False}, OWN_REPORTS, ""),
    ],
)
def test_weaker_terms_need_a_setting(*, sent, policy, offered, refusal, has_policy_file, tmp_path):
    egress.record(tmp_path, sent, time="2026-01-01T00:00:00+00:00")
    (file := tmp_path / "policy.toml").write_text("max_rank = 64")
    settings = {"state_dir": tmp_path, "model": {"path": "tiny"}, "data": {"train": "a.jsonl"}, "policy": policy}
    site = with_policy_file(WorkerConfig.model_validate(settings | {"policy_file": file if has_policy_file else None}))
    with pytest.raises(PolicyRefused, match=refusal) if refusal else nullcontext():
        check_agreed_protection(site, offered)
