"""Secure aggregation between sites with certificates: keys are signed, and a site can pin its partners' keys."""

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest
from coordinators import serving
from identities import Identities
from masking_sites import RANKS, at_work, masking, stored

from raflora.common.auth.certificates import read_certificate
from raflora.common.errors import InvalidRequest
from raflora.common.secure_aggregation.crypto import new_key, public_of
from raflora.common.secure_aggregation.messages import Offer, member_of, read_offer
from raflora.common.secure_aggregation.roster import Attempt
from raflora.common.secure_aggregation.signatures import sign_offer, signer_of
from raflora.worker.agent.auth.certificates import identity_in
from raflora.worker.policy_config import SitePolicy

pytestmark = pytest.mark.search

ATTEMPT = Attempt("m", 1, 1)


@pytest.fixture
def identities(tmp_path: Path) -> Identities:
    return Identities(tmp_path / "authority")


def offer_of(identities: Identities, name: str) -> Offer:
    tls_credentials = identities.worker(name)
    assert tls_credentials.certificate
    assert tls_credentials.key
    plain = Offer(public_of(new_key()), public_of(new_key()), 40, 1.0, "plan")
    return read_offer(
        sign_offer(plain, ATTEMPT, name, tls_credentials.certificate, tls_credentials.key).to_bytes(), name
    )


def test_keys_belong_to_the_organization_of_the_certificate_that_signed_them(identities: Identities) -> None:
    offer = offer_of(identities, "clinic-a")
    signer = signer_of(offer, ATTEMPT, "clinic-a", identities.authority.certificate)
    assert signer is not None
    assert member_of(offer, "clinic-a", 4, signer).organisation == "clinic-a"


def test_keys_that_somebody_else_has_signed_or_changed_are_refused(identities: Identities, tmp_path: Path) -> None:
    offer = offer_of(identities, "clinic-a")
    authority = identities.authority.certificate
    stranger = Identities(tmp_path / "stranger").authority.certificate
    for changed, attempt, name, trusted, refusal in (
        (offer, ATTEMPT, "clinic-b", authority, "the signature was not made by"),
        (offer, Attempt("m", 1, 2), "clinic-a", authority, "the signature was not made by"),
        (replace(offer, mask_key=bytes(32)), ATTEMPT, "clinic-a", authority, "the signature was not made by"),
        (replace(offer, plan="another"), ATTEMPT, "clinic-a", authority, "the signature was not made by"),
        (replace(offer, num_examples=41), ATTEMPT, "clinic-a", authority, "the signature was not made by"),
        (offer, ATTEMPT, "clinic-a", stranger, "not issued by this federation's CA"),
        (replace(offer, certificate="none"), ATTEMPT, "clinic-a", authority, "cannot be read"),
    ):
        with pytest.raises(InvalidRequest, match=refusal):
            signer_of(changed, attempt, name, trusted)


async def test_a_site_can_pin_its_partners_keys(tmp_path: Path, identities: Identities) -> None:
    tokens = {name: identities.invite(name).text for name in RANKS}
    assert await sums_of(tmp_path, identities, tokens, {}) == [5]
    known = {name: read_certificate(identity_of(tmp_path, name)).key_digest for name in RANKS}
    policy = SitePolicy(allowed_keys=tuple(digest for name, digest in known.items() if name != "eve"))
    assert await sums_of(tmp_path, identities, tokens, {"ada": policy}, num_rounds=2) == [5, 4]
    assert "a sum with eve, whose key is" in (tmp_path / "ada" / "state" / "refusals.jsonl").read_text()


async def sums_of(
    folder: Path,
    identities: Identities,
    tokens: Mapping[str, str],
    policies: Mapping[str, SitePolicy],
    num_rounds: int = 1,
) -> list[int]:
    """Run until `num_rounds` rounds are published. Return the number of sites in each sum."""
    config = masking(
        folder, server__identity=identities.settings(), rounds__num_rounds=num_rounds, rounds__max_failures=1
    )
    async with serving(config) as address, at_work(folder, address, policies, tokens) as sites:
        await asyncio.gather(*sites.values())
    return [len(record.contributions) for record in stored(config).history]


def identity_of(folder: Path, name: str) -> bytes:
    certificate = identity_in(folder / name / "state").tls.read().certificate
    assert certificate is not None
    return certificate
