"""A malicious coordinator gets nothing extra from a worker. The tests use the real agent and a real trainer process.

In every case the worker sends only what the policy allows, writes nothing outside its state folder, and exits or fails
the task with a typed reason. The clock is simulated, so long pauses take no time.
"""

import asyncio
import json
import math
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import tiny_trainer
from hostile_coordinator import CANARY, TERMINAL, Says, WatchedSite, handshake, place, refuse, watched_site
from structlog.testing import capture_logs
from worker_site import RANK

from raflora.common.errors import Evicted, InvalidRequest, ProtocolTooOld
from raflora.common.lora.codec import Layout
from raflora.v1 import federation_pb2 as pb
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.messages import MAX_TEXT_CHARACTERS
from raflora.worker.policy_config import SitePolicy

pytestmark = pytest.mark.search

HEADER_BYTES = len(Layout(tiny_trainer.SPEC, RANK).header)
LAYERS = SitePolicy(allowed_target_modules=("q_proj", "v_proj"), allowed_modules_to_save=("classifier",))


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[WatchedSite]:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", f"{CANARY}-environment")
    async with watched_site(tmp_path) as made:
        yield made
        made.assert_nothing_got_out()


# --- before it loads anything


@pytest.mark.parametrize(
    "said",
    [
        handshake(protocol=0),
        handshake(protocol=99),
        handshake(federation=""),
        handshake(federation="../../etc/cron.d"),
        handshake(federation=TERMINAL),
        handshake(federation="f" * 101),
        handshake(base_model_digest="../../etc/passwd"),
        handshake(base_model_digest="A" * 64),
        handshake(task="auto_map"),
        handshake(task="trust_remote_code=True"),
        handshake(task="https://evil.example/task.py"),
        handshake(task="object-detection"),
        handshake(labels=["x"] * 1_000_000),
        handshake(labels=["y" * 3_000_000]),
        handshake(labels=[f"{number:0100}" for number in range(20_000)]),
        handshake(labels=["no", "no"]),
        handshake(labels=["no", TERMINAL]),
        handshake(labels=["no", ""]),
        handshake(target_modules=["(a+)+$"]),
        handshake(target_modules=[".*"]),
        handshake(target_modules=[""]),
        handshake(target_modules=["../q_proj"]),
        handshake(target_modules=["q_proj\n"]),
        handshake(target_modules=["q" * 201]),
        handshake(target_modules=[f"layer{number}" for number in range(100_000)]),
        handshake(modules_to_save=["*"]),
        handshake(modules_to_save=[""]),
        handshake(modules_to_save=["/etc/shadow"]),
        handshake(global_rank=0),
    ],
)
async def test_an_invalid_handshake_stops_the_worker_before_it_loads(site: WatchedSite, said: Says) -> None:
    site.hostile.says["Handshake"] = said

    with pytest.raises(InvalidRequest, match=r"^handshake: ") as refusal:
        await site.work()

    assert len(str(refusal.value)) < 500
    assert str(refusal.value).isprintable()
    assert_only_the_handshake_was_heard(site, "protocol_unsupported", "invalid_request")


@pytest.mark.parametrize(
    ("said", "policy", "sentence"),
    [
        (handshake(), SitePolicy(allowed_federations=("hospitals",)), "federation 'scripted'; .* allows hospitals"),
        (handshake(), SitePolicy(allowed_federations=()), "federation 'scripted'; .* allows none"),
        (handshake(), SitePolicy(allowed_tasks=("image-classification",)), "task 'sequence-classification'"),
        (
            handshake(base_model_digest="bad0" * 16),
            SitePolicy(allowed_base_models=("a" * 64,)),
            "base model bad0bad0bad",
        ),
        (handshake(target_modules=["q_proj", "lm_head"]), LAYERS, "target_modules 'lm_head'"),
        (handshake(target_modules=["embed_tokens"]), LAYERS, "target_modules 'embed_tokens'"),
        (handshake(target_modules=["all-linear"]), LAYERS, "target_modules 'all-linear'"),
        (handshake(target_modules=["xq_proj"]), LAYERS, "target_modules 'xq_proj'"),
        (handshake(modules_to_save=["bert"]), LAYERS, "modules_to_save 'bert'; .* allows classifier"),
        (handshake(modules_to_save=["pre_classifier"]), LAYERS, "modules_to_save 'pre_classifier'"),
    ],
)
async def test_a_handshake_against_the_policy_stops_the_worker_before_it_loads(
    site: WatchedSite, said: Says, policy: SitePolicy, sentence: str
) -> None:
    site.hostile.says["Handshake"] = said

    with pytest.raises(PolicyRefused, match=f"^site policy: .*{sentence}"):
        await site.work(policy)

    assert_only_the_handshake_was_heard(site, "policy_refused")


def assert_only_the_handshake_was_heard(site: WatchedSite, *reasons: str) -> None:
    """Also assert that the worker leaves with a reason code and without details."""
    (refusal,) = map(json.loads, site.refusals().splitlines())
    assert refusal["reason"] in reasons
    request, *farewells = site.hostile.heard
    assert {field.name for field, _ in pb.HandshakeRequest.FromString(request).ListFields()} == {
        "protocol_min",
        "protocol_max",
        "software_version",
        "has_adapter_muon",  # follows from the version
        "has_chat_adamw",  # likewise
        "client_id",
    }
    assert not (site.folder / "pid").exists(), "no trainer was started"
    if refusal["reason"] == "protocol_unsupported":  # the coordinator would not understand a Leave request
        assert site.hostile.calls == {"Handshake": 1}
        return
    assert site.hostile.calls == {"Handshake": 1, "Leave": 1}
    told = f"{refusal['reason']}: see the worker's log for details"
    assert [pb.LeaveRequest.FromString(farewell).reason for farewell in farewells] == [told]
    (left,) = map(json.loads, (site.state_dir / "egress.jsonl").read_text().splitlines())
    assert (left["kind"], left["words"]) == ("failure", told)


@pytest.mark.parametrize(
    "base_model",
    ["/etc/passwd", "https://evil.example/model", "evil/auto_map --trust_remote_code", "../../model", TERMINAL],
)
async def test_the_coordinators_base_model_name_is_never_loaded(site: WatchedSite, base_model: str) -> None:
    site.hostile.says["Handshake"] = handshake(base_model=base_model)
    with capture_logs() as logs:
        await site.work()
    assert str(site.folder) in json.loads(sent_to_the_trainer(site))["model"]["path"]
    assert base_model not in sent_to_the_trainer(site)
    assert all(str(value).isprintable() for line in logs for value in line.values())


def sent_to_the_trainer(site: WatchedSite) -> str:
    return site.config().model_dump_json()


# --- between loading and the first task


async def test_a_join_sends_the_documented_profile_and_nothing_else(site: WatchedSite) -> None:
    await site.work()

    (join,) = site.hostile.joins
    told = {field.name for field, _ in join.ListFields()}
    assert told == {
        "knows_token_layers",
        "protocol",
        "client_id",
        "enrol_key",
        "profile",
        "base_model_digest",
        "spec",
        "software_version",
        "takes_remainder",
        "masks_updates",
        "trains_cores",
        "trains_cores_beside",
        "follows_conventions",
        "masks_cores",
        "sums_reports",
        "adds_noised_sums",
    }
    profile = {field.name: value for field, value in join.profile.ListFields()}
    told_of_data = {"num_examples": 40, "num_eval_examples": 40}
    assert profile == {"max_rank": RANK, "device": "cpu", "memory_bytes": 1 << 30, **told_of_data}


@pytest.mark.parametrize(
    "said",
    [
        place(heartbeat_seconds=0.0),
        place(heartbeat_seconds=-1.0),
        place(heartbeat_seconds=math.nan),
        place(heartbeat_seconds=math.inf),
        place(manifest_digest="../../etc/passwd"),
        place(manifest_digest=TERMINAL),
        place(wire_dtype="pickle"),
    ],
)
async def test_an_invalid_join_response_stops_the_worker(site: WatchedSite, said: Says) -> None:
    site.hostile.says["Join"] = said

    with pytest.raises(InvalidRequest, match=r"^join: "):
        await site.work()

    assert site.hostile.calls == {"Handshake": 1, "Join": 1, "Leave": 1}
    assert "invalid_request" in site.refusals()


async def test_a_manifest_that_the_site_does_not_allow_ends_the_worker(site: WatchedSite) -> None:
    with pytest.raises(PolicyRefused, match="manifest 'fed0fed0"):
        await site.work(SitePolicy(allowed_manifests=("a" * 64,)))
    assert site.hostile.calls == {"Handshake": 1, "Join": 1, "Leave": 1}


async def test_a_site_with_too_few_examples_does_not_even_join(site: WatchedSite) -> None:
    with pytest.raises(PolicyRefused, match="40 training examples, but min_examples is 41"):
        await site.work(SitePolicy(min_examples=41))
    assert site.hostile.calls == {"Handshake": 1, "Leave": 1}


async def test_status_messages_are_sanitized_before_they_are_logged(site: WatchedSite) -> None:
    sentence = TERMINAL * 1000
    site.hostile.says["Join"] = place(status_sentence=sentence)
    site.hostile.says["PollTask"] = lambda *_: pb.PollTaskResponse(finished=True, status_sentence=sentence)
    with capture_logs() as logs:
        await site.work()
    words = [str(value) for line in logs for value in line.values()]
    assert all(value.isprintable() for value in words)
    assert max(map(len, words)) <= MAX_TEXT_CHARACTERS + len("...")


async def test_error_messages_are_sanitized(site: WatchedSite) -> None:
    site.hostile.says["PollTask"] = lambda _, context: refuse(context, Evicted(TERMINAL))

    with pytest.raises(Evicted) as evicted:
        await site.work()
    assert str(evicted.value).isprintable()


async def test_an_unresponsive_coordinator_is_retried_with_pauses(site: WatchedSite) -> None:
    silent = asyncio.Event()
    honest = handshake()

    async def twice_nothing(*_: object) -> Any:
        if site.hostile.calls["Handshake"] < 3:
            await silent.wait()
        del site.hostile.says["Handshake"]
        return honest(None, None)

    site.hostile.says["Handshake"] = twice_nothing
    config = site.config()
    impatient = config.coordinator.model_copy(update={"rpc_timeout_seconds": 0.2})

    await site.work_as(config.model_copy(update={"coordinator": impatient}))

    assert site.hostile.calls["Handshake"] == 3
    assert len(site.time.pauses) >= 2


async def test_a_newer_protocol_is_reported_with_both_versions(site: WatchedSite) -> None:
    site.hostile.says["Handshake"] = handshake(protocol=2)
    with pytest.raises(ProtocolTooOld, match="protocol 2, but this worker speaks 1 to 1"):
        await site.work()
