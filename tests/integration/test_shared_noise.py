"""Shared noise with real servers: the consent and the consistency round."""

import asyncio
from pathlib import Path

import pytest
from coordinators import Observer, serving
from identities import Identities, channel_as
from ledger_entries import trainings_in
from masking_sites import RANKS, site_of, stored
from reference_runs import TRAINER, _config
from trainer_fork_server import without_torch

from raflora.cli.joining.shared_noise import check_pinned_keys, is_new_consent, shared_noise_lines
from raflora.common.auth.identity import Role
from raflora.common.errors import ConfigError
from raflora.v1 import status_pb2
from raflora.worker.agent.run import work
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy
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
    assert is_new_consent(consenting, {"policy.privacy.shared_noise": "no"})
    assert not is_new_consent(consenting, {"policy.privacy.shared_noise": True})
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
