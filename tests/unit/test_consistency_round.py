"""The consistency round of shared noise, and the dates of a roster's certificates, with the workers' own steps."""

import time
from dataclasses import replace

import numpy as np
import pytest
from identities import Identities
from structlog.testing import capture_logs

from raflora.common.auth.certificates import private_key, read_certificate
from raflora.common.auth.identity import Role, Subject
from raflora.common.errors import InvalidRequest
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.privacy.noise import MIN_PART, noise_part, worst_epsilon
from raflora.common.secure_aggregation import crypto
from raflora.common.secure_aggregation.messages import read_offer, read_revealed_shares, read_shares
from raflora.common.secure_aggregation.roster import MaskedStep, Member
from raflora.common.secure_aggregation.shamir import recover
from raflora.common.secure_aggregation.signatures import sign_arrivals, sign_offer
from raflora.common.text.timestamps import DAY_SECONDS
from raflora.common.transport.channel import Pem
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.messages import Blob, MaskedMember, MaskedTask, Task, TaskKind
from raflora.worker.agent.privacy.accounting import Steps, compute_epsilon
from raflora.worker.agent.privacy.budget import sum_noise
from raflora.worker.agent.secure_aggregation.participant import Participant
from raflora.worker.agent.secure_aggregation.shared_noise import check_shared_noise
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy

TASK = Task(TaskKind.STATISTICS, 0, 1, 1, 1, 1.0, Blob("", 0), TrainingPlan(0.1, 4, 1.0, 1, 0.0, 1.0, 0, 0), "m")
SHARING = PrivacyPolicy(epsilon=8, shared_noise=True)
STRICT = PrivacyPolicy(epsilon=8, shared_noise=True, require_consistency_round=True)


class Sum:
    """Sites with certificates, and a coordinator that may tell each of them something else."""

    def __init__(self, folder, size, policy=SitePolicy(privacy=SHARING)):
        self.identities = Identities(folder / "authority")
        self.folder = folder
        self.policy = policy
        self.names = [f"s{n:02}" for n in range(size)]
        self.tls = {name: self.issued(name) for name in self.names}
        self.keys = {}
        self.sealed = {}
        self.sharers = dict.fromkeys(self.names, self.names)
        for name in self.names:
            (folder / name).mkdir()

    def issued(self, name, at=None):
        return self.identities.issued_at(at or time.time(), Subject(Role.WORKER, name, name))

    def site(self, name, arrived=(), signatures=(), *, offers_confirmation=True):
        sealed = {each: self.sealed[each][name] for each in self.sharers[name] if each in self.sealed}
        members = tuple(
            MaskedMember(each, 1, keys, sealed.get(each, b""), each in arrived, dict(signatures).get(each, b""))
            for each, keys in self.keys.items()
        )
        asked = MaskedTask(MaskedStep.WORK, 3, members, offers_confirmation)
        return Participant(self.folder / name, name, self.tls[name], self.policy, TASK, asked)

    def offer(self, unasked=()):
        for name in self.names:
            self.keys[name] = self.site(name, offers_confirmation=name not in unasked).offer(name, 1, noise=1.0)
        return self

    def share(self):
        for name in self.names:
            site = self.site(name)
            self.roster = site.roster
            self.sealed[name] = read_shares(site.share(), site.roster, site.roster.member(name)).sealed
        return self

    def mask(self):
        for name in self.names:
            self.site(name).wide_vector(np.zeros(2))
        return self

    def revealed(self, name, arrived, signatures):
        content = self.site(name, arrived, signatures).opening()
        return read_revealed_shares(content, self.roster, self.sharers[name], arrived, name).shares


def isolates_a_vector(folder, size, num_colluders, *, has_round):
    """Return whether different lists yield the seed of one site and the mask keys of all its honest partners.

    Each honest member is told that as many of those partners have dropped out as it will believe. The colluders sign
    every list and give away their own shares.
    """
    made = Sum(folder, size)
    made.offer(unasked=() if has_round else made.names).share()
    threshold = made.roster.threshold
    target, *honest = made.names[: size - num_colluders]
    colluders = made.names[size - num_colluders :]
    partners = honest[: threshold - num_colluders - 1]
    made.sharers[target] = [target, *partners, *colluders]
    made.mask()
    told = {}
    for name in (target, *honest):
        others = (each for each in partners if each != name)
        dropped = sorted(others, key=lambda each: sum(each not in listed for listed in told.values()))
        told[name] = set(made.sharers[name]).difference(dropped[: len(made.sharers[name]) - threshold])
    signed = {name: made.site(name, listed).confirmation() for name, listed in told.items() if has_round}
    shares = {each: {} for each in (target, *partners)}
    for name, listed in told.items():
        forged = {each: sign_arrivals(made.roster, listed, made.tls[each].key) for each in colluders}
        try:
            revealed = made.revealed(name, listed, signed | forged)
        except PolicyRefused as refusal:
            assert "may have been told another list" in str(refusal)  # noqa: PT017
            continue
        for each in (target, *(partner for partner in partners if partner not in listed)):
            shares[each][name] = revealed[each][0]
    return all(len(found) + num_colluders >= threshold for found in shares.values())


@pytest.mark.parametrize(("size", "num_colluders"), [(7, 2), (10, 2), (10, 3)])
def test_different_lists_isolate_a_vector_only_without_the_consistency_round(size, num_colluders, tmp_path_factory):
    assert isolates_a_vector(tmp_path_factory.mktemp("without"), size, num_colluders, has_round=False)
    assert not isolates_a_vector(tmp_path_factory.mktemp("with"), size, num_colluders, has_round=True)


def test_a_threshold_of_signatures_from_the_listed_members_unmasks_one_list(tmp_path):
    made = Sum(tmp_path, 7).offer().share().mask()
    *arrived, dropped = made.names
    signed = {name: made.site(name, arrived).confirmation() for name in arrived[:5]}
    too_few = dict(list(signed.items())[:4])
    for further in (
        {},
        {dropped: sign_arrivals(made.roster, arrived, made.tls[dropped].key)},
        {"s05": sign_arrivals(made.roster, made.names, made.tls["s05"].key)},
        {"s05": signed["s04"]},
        {"s05": b"no signature"},
    ):
        with pytest.raises(PolicyRefused, match="4 members have signed this list of arrivals, but 5 are needed"):
            made.revealed("s00", arrived, too_few | further)
    with pytest.raises(PolicyRefused, match="has changed"):
        made.site("s00", made.names).confirmation()
    shares = {made.roster.places[name]: made.revealed(name, arrived, signed)[dropped][0] for name in arrived[1:]}
    assert crypto.public_of(recover(shares)) == made.roster.member(dropped).mask_key


def test_the_authority_cannot_swap_the_signers_of_a_fixed_roster(tmp_path):
    made = Sum(tmp_path, 4).offer().share().mask()
    forged = made.issued("s03")
    offer = sign_offer(read_offer(made.keys["s03"], ""), made.roster.attempt, "s03", forged.certificate, forged.key)
    made.keys["s03"] = offer.to_bytes()
    with pytest.raises(PolicyRefused, match="the roster has changed"):
        made.site("s00", made.names).confirmation()


@pytest.mark.parametrize(
    ("privacy", "unasked", "part"), [(STRICT, (), 0.5), (STRICT, ("s03",), 1.0), (SHARING, ("s03",), 0.5)]
)
def test_a_site_that_requires_the_round_adds_its_whole_noise_to_a_sum_without_it(privacy, unasked, part, tmp_path):
    roster = Sum(tmp_path, 4, SitePolicy(privacy=privacy)).offer(unasked).site("s00").roster
    assert roster.is_confirmed == (not unasked)
    assert noise_part(roster.members, roster.member("s00")) == part


def test_one_pinned_key_cannot_stand_for_two_members(tmp_path):
    made = Sum(tmp_path, 4)
    key = made.tls["s02"].key
    authority = made.identities.authority
    twin = authority.issue(Subject(Role.WORKER, "s03", "s03"), private_key(key).public_key(), DAY_SECONDS)
    made.tls["s03"] = Pem(authority.certificate, twin, key)
    pinned = tuple({read_certificate(each.certificate).key_digest for each in made.tls.values()})
    made.policy = SitePolicy(privacy=STRICT, allowed_keys=pinned)
    with pytest.raises(PolicyRefused, match="have the same key"):
        made.offer().share()


@pytest.mark.parametrize("num_invented", [9, 99, 999])
def test_invented_sites_leave_a_site_at_least_a_quarter_of_its_noise(num_invented):
    real = Member("real", "real", 1, 100, 1.0, b"", b"", True, 1.0, True)
    invented = [Member(f"{n}", f"{n}", 1, 100, 1.0, b"", b"", True, 10.0) for n in range(num_invented)]
    assert noise_part([real, *invented], real) == MIN_PART == 0.25


@pytest.mark.parametrize("epsilon", [1, 4, 8])
def test_the_worst_case_epsilon_is_the_accountants_for_that_quarter(epsilon):
    noise = sum_noise(epsilon, 1e-5, (), 1.0) * MIN_PART**0.5
    found = compute_epsilon([Steps(noise, 1.0, 1)], 1e-5)
    assert found <= worst_epsilon(epsilon, 1e-5) <= 1.03 * found


def test_an_existing_site_is_warned_and_one_that_requires_the_round_needs_pinned_keys():
    with capture_logs() as logs:
        check_shared_noise(SitePolicy(privacy=PrivacyPolicy(epsilon=8)))
        check_shared_noise(SitePolicy(privacy=STRICT, allowed_keys=("a" * 64,)))
        check_shared_noise(SitePolicy(privacy=SHARING))
    assert [each["event"] for each in logs] == [
        "shared noise without pinned keys",
        "shared noise relies on the coordinator",
    ]
    with pytest.raises(PolicyRefused, match="needs pinned keys"):
        check_shared_noise(SitePolicy(privacy=STRICT))
    with pytest.raises(PolicyRefused, match="needs pinned keys"):
        check_shared_noise(SitePolicy(privacy=SHARING), is_new_site=True)


@pytest.mark.parametrize(("hours", "refusal"), [(-26, "has expired"), (-24.5, ""), (0.5, ""), (2, "is not valid yet")])
def test_a_roster_needs_certificates_that_are_valid_to_within_an_hour(hours, refusal, tmp_path):
    made = Sum(tmp_path, 3)
    made.tls["s02"] = made.issued("s02", time.time() + 3600 * hours)  # for one day
    made.offer()
    if refusal:
        with pytest.raises(InvalidRequest, match=f"the keys of 's02': the certificate {refusal} .*machine's clock"):
            made.share()
    else:
        made.share()


def test_a_sum_that_has_begun_outlasts_the_expiry_and_the_renewal_of_certificates(tmp_path):
    made = Sum(tmp_path, 3).offer().share().mask()
    old = made.tls["s00"]
    subject = read_certificate(old.certificate).subject
    renewed = made.identities.authority.issue(subject, private_key(old.key).public_key(), 30 * DAY_SECONDS)
    made.tls["s00"] = replace(old, certificate=renewed)

    def next_week(name, signatures=()):
        return replace(made.site(name, made.names, signatures), clock=lambda: time.time() + 7 * DAY_SECONDS)

    signed = {name: next_week(name).confirmation() for name in made.names}
    assert all(next_week(name, signed).opening() for name in made.names)
