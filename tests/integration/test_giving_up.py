"""The operator sees when a site cannot take part, with as much of the reason as may leave the site."""

from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest
from coordinators import NumpyClient, clients_of, config_of, observing, serving
from worker_site import TRAINER, InstantClock, Site, scripted_site

from raflora.cli.diagnosis.checks import warning as warning_check
from raflora.cli.diagnosis.network import Target, check_connection
from raflora.common.errors import RafloraError
from raflora.v1 import federation_pb2 as pb
from raflora.v1 import federation_pb2_grpc, status_pb2
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.run import work
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.config import CoordinatorAddress
from raflora.worker.policy_config import SitePolicy

LOG = "see the worker's log for details"


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    async with scripted_site(tmp_path) as made:
        yield made


@pytest.mark.parametrize(
    ("mishap", "told"),
    [
        ("load_fails", f"data_error: {LOG}"),  # the full error names a file
        ("load_too_large", "out_of_memory: the base model does not fit"),
        ("load_crashes", "trainer_died: trainer ended with exit code 7; the worker's log has its last output"),
    ],
)
async def test_a_worker_that_cannot_load_reports_why_without_revealing_data(site: Site, mishap: str, told: str) -> None:
    site.mishaps(mishap)
    with pytest.raises(RafloraError):
        await site.work()
    assert site.coordinator.reasons == [told]
    assert told in (site.state_dir / "egress.jsonl").read_text()


async def test_a_refusal_does_not_reveal_the_allowed_federations(site: Site) -> None:
    with pytest.raises(PolicyRefused, match="stroke-2026"):
        await site.work(SitePolicy(allowed_federations=("stroke-2026",)))
    assert site.coordinator.reasons == [f"policy_refused: {LOG}"]


async def test_the_status_names_a_worker_that_failed_to_join_until_it_joins(site: Site, tmp_path: Path) -> None:
    async with serving(config_of(tmp_path / "fed")) as address, observing(address) as observer:
        where = CoordinatorAddress(address=address)
        site.state_dir.mkdir()
        site.mishaps("load_fails")
        with pytest.raises(TaskFailed):
            await work(site.config().model_copy(update={"coordinator": where}), TRAINER, InstantClock().clock)
        status = await observer.see()
        assert status.warnings == [f"a worker could not join: client 'ada': data_error: {LOG}"]
        assert status.explanation.endswith("; not taking part: ada")
        checks = await check_connection(Target(address, None, timeout_seconds=20))
        advice = "Check the log at that site. `raflora doctor` there also detects most causes."
        assert warning_check("status", status.warnings[0], advice) in checks
        async with clients_of(address, {"ada": 2}):
            assert not (await observer.see()).warnings


async def test_a_worker_that_gives_up_after_joining_is_listed_with_the_reason(tmp_path: Path) -> None:
    async with serving(config_of(tmp_path)) as address, observing(address) as observer:
        async with clients_of(address, {"ada": 2}) as (ada,):
            await ada.rpc.handshake()
            await ada.rpc.leave(30.0, f"data_error: {LOG}")
        (client,) = (await observer.status.ListClients(status_pb2.ListClientsRequest(), timeout=30)).clients
        assert (client.membership, client.last_failure) == ("left", f"data_error: {LOG}")


async def test_a_worker_that_ends_while_it_loads_is_not_waited_for(tmp_path: Path) -> None:
    async with serving(config_of(tmp_path)) as address, observing(address) as observer:
        ada = NumpyClient(address, "ada", 2)
        await ada.rpc.handshake()
        assert "preparing" in (await observer.see()).explanation
        with pytest.raises(RafloraError):  # ada has not joined
            await ada.rpc.leave(30.0)
        await ada.rpc.close()
        assert "preparing" not in (await observer.see()).explanation


@pytest.mark.parametrize(("client_id", "whose"), [("ada", "client 'ada': "), ("", "")])
async def test_a_worker_of_another_protocol_is_seen_with_both_versions(
    tmp_path: Path, client_id: str, whose: str
) -> None:
    async with serving(config_of(tmp_path)) as address, observing(address) as observer:
        request = pb.HandshakeRequest(protocol_min=7, protocol_max=8, software_version="9.9", client_id=client_id)
        with pytest.raises(grpc.aio.AioRpcError):
            await federation_pb2_grpc.FederationServiceStub(observer.channel).Handshake(request, timeout=30)
        status = await observer.see()
        (warning,) = status.warnings
        assert warning.startswith(f"a worker could not join: {whose}the worker (9.9) speaks protocol 7 to 8, this ")
        assert f"coordinator ({status.software_version}) 1 to 1; upgrade the coordinator" in warning
        async with clients_of(address, {"ada": 2}):
            assert not (await observer.see()).warnings
