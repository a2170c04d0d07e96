"""Secure aggregation over gRPC: what the coordinator publishes, and what it never receives."""

import asyncio
import json
import shutil
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from coordinators import observing, serving
from identities import Identities
from masking_sites import RANKS, at_work, masking, site_of, stored
from structlog.testing import capture_logs
from tiny_trainer import SPEC
from worker_site import TRAINER

from raflora.cli.diagnosis.checks import warning
from raflora.cli.diagnosis.network import Target, check_connection
from raflora.common.auth.identity import Role
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import Layout, decode
from raflora.common.secure_aggregation.vectors import vector_bytes
from raflora.common.system.digests import checksum_of_file, digest_of_file
from raflora.common.system.failpoints import arm
from raflora.common.transport.channel import client_channel
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.state import State
from raflora.coordinator.global_adapter.merging import train_loss_of
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.v1 import status_pb2, status_pb2_grpc
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.privacy.report import report_on
from raflora.worker.agent.run import work
from raflora.worker.agent.secure_aggregation import record
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy

pytestmark = pytest.mark.search


async def played(folder: Path, **changes: object) -> tuple[Adapter, State]:
    """Run a federation to the end. Return its last adapter and its final state."""
    config = masking(folder, **changes)
    async with serving(config) as address, at_work(folder, address) as sites:
        await asyncio.gather(*sites.values())
    state = stored(config)
    content = FileBlobs(config.state_dir / "blobs").verify(state.adapter_digest).read_bytes()
    return decode(content, Layout(SPEC, 4), "published"), state


async def test_secure_aggregation_gives_the_same_adapter_as_plain_aggregation(tmp_path: Path) -> None:
    masked, state = await played(tmp_path / "masked", aggregation__max_change=4.0)
    opened, _ = await played(tmp_path / "open", aggregation__masked=False)
    for name, factors in opened.modules.items():
        expected = factors.lora_B.astype(float) @ factors.lora_A
        found = masked.modules[name].lora_B.astype(float) @ masked.modules[name].lora_A
        assert np.linalg.norm(found - expected) < 5e-3 * np.linalg.norm(expected)
    [record] = state.history
    assert [c.client_id for c in record.contributions] == sorted(RANKS)
    assert not any(c.update.metrics for c in record.contributions)
    assert train_loss_of(record) == pytest.approx(0.25, abs=2e-3)


async def test_a_site_clips_its_own_oversized_update(tmp_path: Path) -> None:
    config = masking(tmp_path, aggregation__max_change=4.0)
    (tmp_path / "dan").mkdir()
    (tmp_path / "dan" / "mishaps").write_text("thousandfold\n")
    with capture_logs() as told:
        async with serving(config) as address, at_work(tmp_path, address) as sites:
            await asyncio.gather(*sites.values())
    clipped = [line for line in told if "was clipped" in line["event"]]
    assert [line["round"] for line in clipped] == [1]
    assert any("sites have clipped changes" in line["event"] for line in told)


async def test_a_coordinator_that_keeps_everything_cannot_tell_two_updates_apart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The coordinator stores every masked vector, and the bytes are indistinguishable from noise."""
    kept: dict[str, bytes] = {}

    def keep(self: FileBlobs, path: Path, digest: str) -> None:
        kept[digest] = path.read_bytes()
        adopt(self, path, digest)

    adopt = FileBlobs.adopt
    monkeypatch.setattr(FileBlobs, "adopt", keep)
    _, state = await played(tmp_path, rounds__num_rounds=6)
    sent = {(record.number, c.client_id): c.update.digest for record in state.history for c in record.contributions}
    # Ada and Bob have the same data and train the same values, so their unmasked updates are identical.
    assert len(set(sent.values())) == 30
    vectors = [kept[digest] for digest in sent.values()]
    assert {len(vector) for vector in vectors} == {vector_bytes(SPEC, 2), vector_bytes(SPEC, 4)}
    counts = np.bincount(np.frombuffer(b"".join(vectors), np.uint8), minlength=256)
    expected = counts.sum() / 256
    assert ((counts - expected) ** 2 / expected).sum() < 400  # chi-squared, 255 degrees of freedom: p = 1e-8


async def test_an_upload_that_the_coordinator_lost_is_sent_again_with_its_masks(tmp_path: Path) -> None:
    lost = []

    def lose_uploads(step: str) -> None:
        if step == "update.submitting" and not lost:
            lost.extend(file for file in tmp_path.glob("state/uploads/*/*") if not file.suffix)
            for file in lost:
                file.unlink()

    arm(lose_uploads)
    try:
        with capture_logs() as told:
            _, state = await played(tmp_path, rounds__quorum=5)
    finally:
        arm(None)
    events = [line["event"] for line in told]
    assert "an upload is sent again" in events
    assert "an upload arrived damaged" not in events, "the bytes have the masked vector's digest"
    assert [(record.attempts, len(record.contributions)) for record in state.history] == [(1, 5)]


async def test_a_restored_coordinator_gets_no_second_sum_of_the_same_updates(tmp_path: Path) -> None:
    config = masking(tmp_path, rounds__max_failures=1)
    for name in RANKS:
        (tmp_path / name).mkdir()
        (tmp_path / name / "mishaps").write_text("by_chance\n" * 9)
    async with serving(config):
        pass
    shutil.copytree(config.state_dir, tmp_path / "backup")
    before = await finished(config, tmp_path)
    assert [(r.number, r.attempts) for r in before.history] == [(1, 1)]
    shutil.rmtree(config.state_dir)
    shutil.copytree(tmp_path / "backup", config.state_dir)
    after = await finished(config, tmp_path)
    assert [(r.number, r.attempts) for r in after.history] == [(1, 2)]
    assert after.history[0].adapter_digest != before.history[0].adapter_digest, "the summed updates were retrained"
    # Any two refusals put the quorum out of reach, and the other sites' tasks are then revoked.
    files = [tmp_path / name / "state" / "refusals.jsonl" for name in RANKS]
    refusals = [file.read_text() for file in files if file.exists()]
    assert sum("this site has already taken part in this sum" in text for text in refusals) >= 2


@pytest.mark.parametrize(("earlier_sum", "keeps_digests"), [("manifest", True), ("head-statistics/manifest", False)])
async def test_an_update_is_named_like_those_in_a_site_s_earlier_sums(tmp_path, earlier_sum, keeps_digests):
    """Releases up to 0.8.8 record an update's SHA-256. Its checksum would not show that it has been in a sum."""
    for name in RANKS:
        (tmp_path / name).mkdir()
        (tmp_path / name / "records.jsonl").write_text("{}\n")
    await played(tmp_path, rounds__quorum=5)
    shutil.rmtree(masking(tmp_path).state_dir)
    for name in RANKS:
        (tmp_path / name / "state" / record.FILE).unlink()
    site = tmp_path / "ada" / "state"
    (site / record.FILE).write_text(json.dumps({"format": 1, "present": None, "past": [[earlier_sum, 1, 1, "0" * 64]]}))
    with capture_logs() as logs:
        await played(tmp_path, rounds__quorum=5)
    assert sum("trained already" in line["event"] for line in logs) == len(RANKS) - keeps_digests
    identify = digest_of_file if keeps_digests else checksum_of_file
    assert record.read(site).present.update == identify(site / "update.safetensors")
    assert json.loads((site / record.FILE).read_text())["format"] == 2, (
        "a record of format 1 is written back as format 2"
    )


async def finished(config: CoordinatorConfig, folder: Path) -> State:
    async with serving(config) as address, at_work(folder, address) as sites:
        await asyncio.gather(*sites.values())
    return stored(config)


@pytest.mark.parametrize(
    ("policy", "changes", "refusal"),
    [
        (
            SitePolicy(require_masked=True),
            {"aggregation__masked": False},
            "this federation's coordinator sees every site's update",
        ),
        (SitePolicy(allowed_keys=()), {"aggregation__masked": False}, "secure aggregation is required"),
        (SitePolicy(min_organisations=4), {}, "min_organisations is 4; the operator can initialize"),
    ],
    ids=["not masked", "not masked, but partners named", "too few"],
)
async def test_a_site_does_not_join_a_federation_with_less_protection_than_its_policy_requires(
    tmp_path: Path, policy: SitePolicy, changes: dict[str, object], refusal: str
) -> None:
    async with serving(masking(tmp_path, **changes)) as address:
        config = site_of(tmp_path, address, "ada", policy)
        config.state_dir.mkdir()
        with pytest.raises(PolicyRefused, match=refusal):
            await work(config, TRAINER)


async def test_a_site_sums_its_update_only_with_allowed_organizations(tmp_path: Path) -> None:
    config = masking(tmp_path, rounds__max_failures=1)
    policies = {"ada": SitePolicy(allowed_organisations=("ada", "bob", "cem", "dan"))}
    async with serving(config) as address, at_work(tmp_path, address, policies) as sites:
        await asyncio.gather(*sites.values())
    [record] = stored(config).history
    assert [c.client_id for c in record.contributions] == ["bob", "cem", "dan", "eve"]
    assert "a sum with organization 'eve'" in (tmp_path / "ada" / "state" / "refusals.jsonl").read_text()


async def test_the_status_reports_secure_aggregation_and_the_ranks_that_cannot_learn(tmp_path: Path) -> None:
    few = masking(tmp_path, ranks__policy="table", ranks__table=[{"client": "cem", "rank": 2}])
    async with serving(few) as address, at_work(tmp_path, address) as sites, observing(address) as observer:
        await asyncio.gather(*sites.values())
        status = await observer.finished()
        diagnosed = await check_connection(Target(address, None, timeout_seconds=20))
    assert status.privacy == "secure aggregation: the coordinator sees only sums over 3 or more organizations"
    assert Counter(p.contributors for p in status.last_round.partitions) == {5: 1, 2: 1}
    never = (
        "ranks 3-4: 2 organizations train them, but secure aggregation needs at least 3, so nothing is learned "
        "there; let more sites train them, or lower these sites' rank"
    )
    assert [warning for warning in status.warnings if "nothing is learned there" in warning] == [never]
    assert warning("status", never) in diagnosed


async def test_a_site_completes_the_sum_for_its_last_allowed_update(tmp_path: Path) -> None:
    config = masking(tmp_path)
    policies = dict.fromkeys(RANKS, SitePolicy(max_updates=1))
    async with serving(config) as address, at_work(tmp_path, address, policies) as sites:
        await asyncio.gather(*sites.values())
    assert len(stored(config).history) == 1


async def test_masked_updates_under_a_privacy_budget_are_reported_as_private(tmp_path: Path) -> None:
    policies = {"ada": SitePolicy(privacy=PrivacyPolicy(epsilon=8))}
    async with serving(masking(tmp_path)) as address, at_work(tmp_path, address, policies) as sites:
        await asyncio.gather(*sites.values())
    lefts = [report_on(tmp_path / name / "state", None).left for name in ("ada", "bob")]
    assert [(left.private_updates, left.other_updates) for left in lefts] == [(1, 0), (0, 1)]


async def test_a_training_too_short_to_be_hidden_in_a_sum_is_refused(tmp_path: Path) -> None:
    async with serving(masking(tmp_path, training__batch_size=16)) as address, observing(address) as observer:
        config = site_of(tmp_path, address, "ada", SitePolicy())
        config.state_dir.mkdir()
        with pytest.raises(PolicyRefused, match="this site's records fill 3 of the 4 batches of 16"):
            await work(config, TRAINER)
        (warning,) = (await observer.see()).warnings
        assert "client 'ada': policy_refused: secure aggregation: this site's records fill 3" in warning


async def test_three_workers_of_two_organizations_abandon_the_round_before_anything_is_shared(tmp_path: Path) -> None:
    identities = Identities(tmp_path / "authority")
    config = masking(
        tmp_path,
        server__identity=identities.settings(),
        rounds__min_clients=3,
        rounds__quorum=3,
        rounds__max_attempts=1,
    )
    tokens = {"ada": identities.invite("one", workers=2).text, "bob": identities.invite("two").text}
    tokens["cem"] = tokens["ada"]
    async with serving(config) as address, at_work(tmp_path, address, tokens=tokens, names=tuple(tokens)):
        tls_credentials = identities.person("eve", Role.OBSERVER)
        async with client_channel(address, tls_credentials) as channel:
            watching = status_pb2_grpc.StatusServiceStub(channel).WatchStatus
            async for answer in watching(status_pb2.WatchStatusRequest(), timeout=60):
                if answer.status.paused:
                    break
    assert stored(config).last_abandoned == (
        "its 3 sites belong to too few organizations for secure aggregation: let more join, at least 3 are required"
    )
