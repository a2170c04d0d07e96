"""Shared noise with real servers: the consent, the consistency round, and programs of the release without it."""

import asyncio
import subprocess
import sys
import tarfile
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from coordinators import Observer, serving
from identities import Identities, channel_as
from masking_sites import RANKS, site_of, stored
from reference_runs import TRAINER, _config, archive_of, origin_of
from releases import release_of
from structlog.testing import capture_logs
from trainer_fork_server import without_torch

from raflora.cli.joining.shared_noise import check_pinned_keys, is_new_consent, shared_noise_lines
from raflora.common.auth.identity import Role
from raflora.common.errors import ConfigError
from raflora.v1 import status_pb2
from raflora.worker.agent.auth.certificates import certificate_in, identity_in
from raflora.worker.agent.privacy.ledger import trainings_in
from raflora.worker.agent.run import work
from raflora.worker.config import PrivacyPolicy, SitePolicy
from raflora.worker.site_state import egress

pytestmark = pytest.mark.search
STRICT = PrivacyPolicy(epsilon=8, shared_noise=True, require_consistency_round=True)


def site(name, address="localhost:1", keys=None, privacy=STRICT, token=""):
    policy = SitePolicy(privacy=privacy, allowed_keys=keys)
    return site_of(Path(), address, name, policy, token).model_copy(update={"home": "off"})


def run(sites):
    return asyncio.gather(*(work(each, without_torch(TRAINER.stem)) for each in sites))


def key_in_refusal(config):
    with pytest.raises(ConfigError, match="not through the operator") as refusal:
        check_pinned_keys(config)
    return str(refusal.value).splitlines()[1].strip()


def steps_of(name):
    return {entry["words"] for entry in egress.read_entries(Path(name, "state"))[0] if entry["kind"] == "masking"}


def parts_of(name):
    """Return the site's part of the variance in each sum that it shared its noise in."""
    return [(each.own_noise / each.noise) ** 2 for each in trainings_in(Path(name, "state")) if each.own_noise]


async def test_sites_pin_the_keys_that_joining_shows_and_then_share_their_noise(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    identities = Identities(Path("authority"))
    keys = tuple(key_in_refusal(site(name)) for name in RANKS)
    assert key_in_refusal(site("ada", keys=keys[1:])) == key_in_refusal(site("ada", keys=keys[:2])) == keys[0]
    check_pinned_keys(consenting := site("ada", keys=keys))
    assert is_new_consent(consenting, {})
    assert not is_new_consent(consenting, {"policy.privacy.shared_noise": "true"})
    assert "worst case, if all other sites collude with it: epsilon 19.2" in list(shared_noise_lines(consenting))

    config = _config("private")
    operator = identities.person("operator", Role.OPERATOR)
    async with serving(config) as address, channel_as(address, operator) as channel:
        await run(site(name, address, keys, token=identities.invite(name).text) for name in RANKS)
        clients = await Observer(channel).status.ListClients(status_pb2.ListClientsRequest())
    assert {(each.claimed_epsilon, each.claimed_unit) for each in clients.clients} == {(8, "per record")}
    assert [len(record.contributions) for record in stored(config).history] == [5] * 3
    assert sum("confirm" in steps_of(name) for name in RANKS) >= 4
    assert parts_of("ada") == pytest.approx([1 / 3] * 6)


@asynccontextmanager
async def earlier_release(folder, statements):
    """Run statements of an async function with the stored reference run's module `r`, and 0.5.0's code."""
    revision, _ = origin_of("private")
    release = release_of(revision, folder / "release")
    body = "".join(f"    {line}\n" for line in statements)
    program = f"import asyncio, reference_runs as r\nasync def main():\n{body}asyncio.run(main())"
    environment = release.environment | {"PYTHONPATH": f"{release.source}:{folder}:{release.source / 'tests'}"}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", program, env=environment, stdout=subprocess.PIPE
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


@pytest.mark.nightly
@pytest.mark.parametrize("earlier", ["coordinator", "worker"])
async def test_with_a_program_of_0_5_0_all_go_on_and_a_new_consent_is_not_weakened(earlier, tmp_path, monkeypatch):
    with tarfile.open(archive_of("private")) as archive:
        archive.extractall(tmp_path, filter="tar")
    monkeypatch.chdir(tmp_path / "round")
    keys = tuple(certificate_in(identity_in(Path(name, "state"))).key_digest for name in RANKS)
    budgets = {
        "ada": STRICT,
        "bob": PrivacyPolicy(epsilon=4, shared_noise=True),
        "cem": PrivacyPolicy(epsilon=8),
        "dan": None,
        "eve": PrivacyPolicy(epsilon=8),
    }
    with capture_logs() as logs:
        if earlier == "coordinator":
            serves = (
                "async with r.serving(r._config('private')) as address:",
                "    print('at', address, flush=True)",
                "    await asyncio.Future()",
            )
            async with earlier_release(tmp_path, serves) as process:
                address = await anext(line.decode().split()[1] async for line in process.stdout if line[:3] == b"at ")
                draining = asyncio.create_task(process.stdout.read())
                await run(site(name, address, keys, budget) for name, budget in budgets.items())
            await draining
        else:
            del budgets["eve"]
            async with serving(_config("private")) as address:
                works = ("r.RANKS = ['eve']", f"await r._start_workers('private', {address!r})")
                async with earlier_release(tmp_path, works) as process:
                    sites = (site(name, address, keys, budget) for name, budget in budgets.items())
                    await asyncio.gather(run(sites), process.communicate())
    assert [len(record.contributions) for record in stored(_config("private")).history] == [5] * 3
    assert not any("confirm" in steps_of(name) for name in RANKS)
    assert parts_of("ada")[-2:] == pytest.approx([1, 1])
    assert parts_of("bob")[-1] < 1
    warnings = {each["event"].rpartition("this site ")[2] for each in logs if "consistency round" in each["event"]}
    assert warnings == {"adds the whole noise", "relies on the coordinator"}
