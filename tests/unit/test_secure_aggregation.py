"""Secure aggregation: exact despite dropouts, never unmasked for too few sites, and private for each site."""

import secrets
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from masked_merge import MaskedJob, aggregate_masked
from masked_sums import LIMIT, SCALING, Site, change_of, roster_of, sites_of, summed, trained_at, without

from raflora.common.errors import CorruptTransfer, InvalidRequest
from raflora.common.lora.adapter import AdapterSpec, ModuleShape, TensorShape, effective
from raflora.common.lora.codec import decode, encode, name_of_lora_A, name_of_lora_B
from raflora.common.secure_aggregation import crypto
from raflora.common.secure_aggregation.messages import (
    Offer,
    RevealedShares,
    Shares,
    read_offer,
    read_revealed_shares,
    read_shares,
)
from raflora.common.secure_aggregation.quantization import from_words, limit_of, to_words
from raflora.common.secure_aggregation.roster import Attempt, Roster, threshold_of
from raflora.common.secure_aggregation.shamir import PRIME, recover, split_secret
from raflora.common.secure_aggregation.vectors import METERS, pieces_of, segment_words, vector_bytes
from raflora.coordinator.aggregation import secure_aggregation
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.round import EffectiveUpdate, aggregate_adapters
from raflora.coordinator.aggregation.secure_aggregation import MaskedInputs, mean_change
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.secure_aggregation.secrets import Secrets, agree_on_sharers, reveal_shares, share
from raflora.worker.agent.secure_aggregation.vector import KeptTraining

SPEC = AdapterSpec((ModuleShape("a", 12, 9), ModuleShape("b", 10, 14)), (TensorShape("head", (3, 5)),))
GLOBAL_RANK = 8
RANKS = (2, 2, 2, 4, 4, 4, 8, 8, 8, 8)
OPTIONS = MethodOptions("raflora-factors", shrinkage="sqrt-share")
FEW, FEW_KEPT = roster_of(sites_of((2, 2, 4)))
MESSAGES = (
    Offer(bytes(32), bytes(32), 40, 1.0, "plan").to_bytes(),
    share(FEW_KEPT["site-00"], FEW).shares,
    RevealedShares(dict.fromkeys(FEW_KEPT, (bytes(33),))).to_bytes(),
)
few = settings(max_examples=25, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])


# --- Shamir secret sharing


@few
@given(st.binary(min_size=32, max_size=32), st.integers(1, 12), st.data())
def test_as_many_shares_as_the_threshold_give_the_secret(secret: bytes, threshold: int, data: st.DataObject) -> None:
    holders = data.draw(st.integers(threshold, 15))
    shares = dict(enumerate(split_secret(secret, threshold, holders), 1))
    chosen = data.draw(st.permutations(sorted(shares)))
    assert recover({holder: shares[holder] for holder in chosen[:threshold]}) == secret
    if threshold > 1:
        assert recover({holder: shares[holder] for holder in chosen[: threshold - 1]}) != secret


def test_the_modulus_is_a_prime() -> None:
    odd = PRIME - 1
    while odd % 2 == 0:
        odd //= 2
    for _ in range(40):  # Miller-Rabin test
        value = pow(secrets.randbelow(PRIME - 3) + 2, odd, PRIME)
        power = odd
        while value not in (1, PRIME - 1) and power < PRIME // 2:
            value = value * value % PRIME
            power = power * 2
        assert value == PRIME - 1 or power == odd


# --- Quantization


@few
@given(st.integers(2, 100), st.integers(0, 2**32 - 1))
def test_a_sum_of_words_is_the_sum_of_the_changes(members: int, seed: int) -> None:
    rng = np.random.default_rng(seed)
    weights = rng.dirichlet(np.ones(members))
    changes = rng.uniform(-1.5 * LIMIT, 1.5 * LIMIT, (members, 50))
    words = sum(
        (to_words(row, w, limit=LIMIT, members=members) for row, w in zip(changes, weights, strict=True)),
        np.zeros(50, np.uint16),
    )
    expected = weights @ np.clip(changes, -LIMIT, LIMIT)
    step = LIMIT / (2**15 - members)
    assert np.abs(from_words(words, limit=LIMIT, members=members) - expected).max() <= members / 2 * step * 1.001


def test_the_sum_does_not_overflow_with_all_members_at_the_limit() -> None:
    rows = [to_words(np.full(3, -1.0), 1 / 7, limit=LIMIT, members=7) for _ in range(7)]
    total = sum(rows, np.zeros(3, np.uint16))
    np.testing.assert_allclose(from_words(total, limit=LIMIT, members=7), -LIMIT, rtol=1e-3)
    assert limit_of(1e-3, 10) == 0.02


# --- End-to-end sums


@pytest.mark.parametrize(
    ("lost", "silent"),
    [((), ()), ((2,), ()), ((2, 7), ()), ((0, 5, 9), ()), ((1,), (0, 4))],
    ids=["everybody", "one lost", "two lost", "three lost", "one lost and two late"],
)
def test_the_unmasked_sum_is_bit_identical_to_the_plain_sum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lost: tuple[int, ...], silent: tuple[int, ...]
) -> None:
    monkeypatch.setattr(secure_aggregation, "_UNMASKED_WORDS", 32)  # so that a segment takes several jobs
    sites = sites_of(RANKS)
    roster, kept = roster_of(sites)
    _, trained = trained_at(tmp_path, SPEC, sites, GLOBAL_RANK)
    names = [site.client_id for site in sites]
    inputs, _ = summed(tmp_path, roster, kept, trained, [names[i] for i in lost], [names[i] for i in silent])
    found = mean_change(inputs, SPEC, GLOBAL_RANK)
    expected = plain_mean(roster, trained, inputs.vectors)
    assert found.changes.keys() == expected.keys()
    for name, changes in expected.items():
        np.testing.assert_array_equal(found.changes[name], changes, err_msg=name)
    assert (round(found.train_loss, 2), found.cut) == (1.5, 0.0)


def plain_mean(roster: Roster, trained: dict[str, KeptTraining], arrived: Collection[str]) -> dict[str, np.ndarray]:
    """Compute the same sum without masks."""
    changes = {tensor.name: np.zeros((1, int(np.prod(tensor.shape)))) for tensor in SPEC.tensors}
    for module in SPEC.modules:
        changes[name_of_lora_A(module.name)] = np.zeros((GLOBAL_RANK, module.in_features))
        changes[name_of_lora_B(module.name)] = np.zeros((module.out_features, GLOBAL_RANK))
    for segment, bounds in enumerate(roster.segments):
        if not roster.opens(segment, arrived):
            continue
        owners = [m.client_id for m in roster.owners(segment) if m.client_id in arrived]
        weights = roster.weights(segment)
        for piece in pieces_of(SPEC, bounds):
            part = slice(*piece.rows), slice(*piece.columns)
            total = np.zeros(piece.count, np.uint16)
            limit = LIMIT * SCALING if piece.name.endswith("lora_B") else LIMIT
            for name in owners:
                change = change_of(trained[name], piece.name)[part].reshape(-1)
                total = total + to_words(change, weights[name], limit=limit, members=len(roster.members))
            sent = sum(weight for name, weight in weights.items() if name in arrived)
            numbers = from_words(total, limit=limit, members=len(roster.members)) / sent
            changes[piece.name][part] = numbers.reshape(piece.shape)
    return changes


def test_secure_aggregation_matches_plain_aggregation_up_to_rounding(tmp_path: Path) -> None:
    sites = sites_of(RANKS)
    roster, kept = roster_of(sites)
    previous, trained = trained_at(tmp_path, SPEC, sites, GLOBAL_RANK)
    inputs, _ = summed(tmp_path, roster, kept, trained)
    (tmp_path / "previous").write_bytes(encode(previous))
    levels = (2, 4, 8)
    merged, _ = aggregate_masked(MaskedJob(SPEC, GLOBAL_RANK, tmp_path / "previous", OPTIONS, levels, inputs))
    updates = [
        EffectiveUpdate(
            site.client_id,
            effective(
                decode(trained[site.client_id].update.read_bytes(), trained[site.client_id].layout, ""), scaling=2.0
            ),
            site.num_examples,
        )
        for site in sites
    ]
    opened = aggregate_adapters(previous, updates, OPTIONS, levels)
    for name, factors in opened.adapter.modules.items():
        found, expected = (f.lora_B.astype(float) @ f.lora_A for f in (merged.adapter.modules[name], factors))
        before = previous.modules[name].lora_B.astype(float) @ previous.modules[name].lora_A
        assert np.linalg.norm(found - expected) < 2e-3 * np.linalg.norm(expected - before)
    np.testing.assert_allclose(merged.adapter.tensors["head"], opened.adapter.tensors["head"], atol=1e-5)
    assert [p.contributors for p in merged.report.partitions] == [10, 7, 4]


def test_a_partition_of_two_organizations_stays_masked_and_keeps_its_directions(tmp_path: Path) -> None:
    sites = sites_of((2, 2, 2, 4, 4))
    roster, kept = roster_of(sites)
    _, trained = trained_at(tmp_path, SPEC, sites, GLOBAL_RANK)
    inputs, _ = summed(tmp_path, roster, kept, trained)
    changes = mean_change(inputs, SPEC, GLOBAL_RANK).changes
    assert changes["a.lora_A"][:2].all()
    assert not changes["a.lora_A"][2:].any()
    assert not changes["a.lora_B"][:, 2:].any()
    for opening in inputs.openings.values():  # no member revealed the shares that would unmask it
        assert {len(shares) for shares in opening.shares.values()} == {1}


def test_two_workers_of_one_organization_count_as_one() -> None:
    sites = [Site("a", 4), Site("b.1", 4, organisation="b"), Site("b.2", 4, organisation="b"), Site("c", 2)]
    roster, _ = roster_of(sites)
    assert roster.opens(0, ["a", "b.1", "b.2", "c"])
    assert not roster.opens(1, ["a", "b.1", "b.2", "c"])
    assert not roster.opens(0, ["a", "b.1", "b.2"])


def test_a_large_site_counts_for_half_of_a_sum_at_most() -> None:
    roster, _ = roster_of([Site("a", 4, 10_000), Site("b", 4, 100), Site("c", 4, 300), Site("d", 4, 100)])
    assert roster.weights(0) == pytest.approx({"a": 0.5, "b": 0.1, "c": 0.3, "d": 0.1})
    assert roster.opens(0, ["a", "b", "c", "d"])
    assert not roster.opens(0, ["a", "b", "d"])  # site a would have 71 % of the weight


def test_nothing_is_unmasked_with_too_few_organizations(tmp_path: Path) -> None:
    sites = [Site("a.1", 4, organisation="a"), Site("a.2", 4, organisation="a"), Site("b", 4)]
    roster, kept = roster_of(sites)
    _, trained = trained_at(tmp_path, SPEC, sites, GLOBAL_RANK)
    inputs, _ = summed(tmp_path, roster, kept, trained)
    with pytest.raises(InvalidRequest, match="at least 3 organizations"):
        mean_change(inputs, SPEC, GLOBAL_RANK)


# --- What an honest-but-curious coordinator can see


@few
@given(ranks=st.lists(st.sampled_from([2, 4, 8]), min_size=4, max_size=9), data=st.data())
def test_no_member_has_both_secrets_revealed(tmp_path: Path, ranks: list[int], data: st.DataObject) -> None:
    sites = sites_of(ranks)
    roster, kept = roster_of(sites)
    names = [site.client_id for site in sites]
    most = len(names) - threshold_of(len(names))
    lost = data.draw(st.lists(st.sampled_from(names), max_size=most, unique=True))
    sharing = {name: share(secrets, roster) for name, secrets in kept.items()}
    arrived = sorted(set(names) - set(lost))
    for name in arrived:
        ready = agree_on_sharers(sharing[name], roster, names)
        sealed = {m.client_id: read_shares(sharing[m.client_id].shares, roster, m).sealed[name] for m in roster.members}
        _, opening = reveal_shares(ready, roster, sealed, arrived)
        for peer, shares in opening.shares.items():
            places = [parts_of(sharing, roster, peer, name).index(part) for part in shares]
            assert (0 in places) == (peer in lost)
            assert peer not in lost or places == [0]


def parts_of(sharing: dict[str, Secrets], roster: Roster, sender: str, receiver: str) -> list[bytes]:
    """Return the decrypted shares that `sender` sealed for `receiver`, the mask key's share first."""
    message = read_shares(sharing[sender].shares, roster, roster.member(sender))
    purpose = b"from " + sender.encode() + b" " + roster.digest
    key = crypto.derive_shared_key(sharing[receiver].channel_key, roster.member(sender).channel_key, purpose)
    content = crypto.unseal(key, message.sealed[receiver], receiver, sender)
    return [content[at : at + 33] for at in range(0, len(content), 33)]


def test_a_masked_vector_reveals_nothing_about_its_update(tmp_path: Path) -> None:
    """The masked vectors of a zero update and a constant update are both uniform, and are unrelated."""
    spec = AdapterSpec((ModuleShape("a", 500, 500),))
    sites = sites_of((8, 8, 8))
    vectors = {}
    for change in (0.0, LIMIT):
        roster, kept = roster_of(sites)
        _, trained = trained_at(tmp_path, spec, sites, GLOBAL_RANK)
        one = trained["site-00"]
        before = decode(one.slice.read_bytes(), one.layout, "")
        after = replace(before, modules={n: replace(f, lora_A=f.lora_A + change) for n, f in before.modules.items()})
        one.update.write_bytes(encode(after))
        inputs, _ = summed(tmp_path, roster, kept, trained)
        vectors[change] = np.fromfile(inputs.vectors["site-00"], np.uint8)
    for found in (*vectors.values(), vectors[0.0] ^ vectors[LIMIT], vectors[0.0] - vectors[LIMIT]):
        counts = np.bincount(found, minlength=256)
        expected = len(found) / 256
        assert ((counts - expected) ** 2 / expected).sum() < 400  # chi-squared, 255 degrees of freedom: p = 1e-8
    assert len(vectors[0.0]) == vector_bytes(spec, 8)


# --- Requests that a member refuses


def test_a_second_list_is_never_answered(tmp_path: Path) -> None:
    sites = sites_of(RANKS)
    roster, kept = roster_of(sites)
    _, trained = trained_at(tmp_path, SPEC, sites, GLOBAL_RANK)
    inputs, after = summed(tmp_path, roster, kept, trained)
    one = after["site-00"]
    everybody = sorted(inputs.vectors)
    sealed = {m.client_id: read_shares(after[m.client_id].shares, roster, m).sealed["site-00"] for m in roster.members}
    again, opening = reveal_shares(one, roster, sealed, everybody)
    assert (again, opening) == (one, inputs.openings["site-00"])
    with pytest.raises(PolicyRefused, match="the list of members whose vectors arrived has changed"):
        reveal_shares(one, roster, sealed, everybody[:-1])
    with pytest.raises(PolicyRefused, match="the list of members that sent shares has changed"):
        agree_on_sharers(one, roster, everybody[:-1])
    with pytest.raises(PolicyRefused, match="the roster has changed"):
        share(one, without(roster, "site-09"))
    with pytest.raises(PolicyRefused, match="the roster has changed"):
        reveal_shares(one, without(roster, "site-09"), sealed, everybody)


def test_a_list_that_is_too_short_or_foreign_is_refused() -> None:
    roster, kept = roster_of(sites_of(RANKS))
    ready = share(kept["site-00"], roster)
    names = [member.client_id for member in roster.members]
    for listed in (names[:6], names[1:], [*names, "eve"]):
        with pytest.raises(PolicyRefused, match="a list of"):
            agree_on_sharers(ready, roster, listed)
    with pytest.raises(PolicyRefused, match="before this site shared its secrets"):
        agree_on_sharers(kept["site-00"], roster, names)
    for wrong in (
        without(roster, "site-00"),
        replace(roster, attempt=Attempt("1" * 64, 3, 1)),
        roster_of(sites_of(RANKS))[0],
    ):
        with pytest.raises(PolicyRefused, match="does not match this site's offer"):
            share(kept["site-00"], wrong)


# --- Invalid messages from other members


def test_a_false_share_is_noticed(tmp_path: Path) -> None:
    sites = sites_of(RANKS)
    roster, kept = roster_of(sites)
    _, trained = trained_at(tmp_path, SPEC, sites, GLOBAL_RANK)
    for lost in ((), ("site-03",)):
        inputs, _ = summed(tmp_path, roster, kept, trained, lost)
        liar = next(iter(inputs.openings))
        for about in ("site-02", "site-03"):
            shares = {**inputs.openings[liar].shares, about: (b"\1" * 33,) * len(inputs.openings[liar].shares[about])}
            openings = {**inputs.openings, liar: RevealedShares(shares)}
            with pytest.raises(CorruptTransfer, match=f"the revealed shares of {about}'s secret"):
                mean_change(MaskedInputs(roster, inputs.seed_digests, inputs.vectors, openings), SPEC, GLOBAL_RANK)


def test_malformed_messages_are_rejected() -> None:
    roster, kept = roster_of(sites_of((2, 2, 4)))
    member = roster.members[0]
    names = [m.client_id for m in roster.members]
    good = read_shares(share(kept["site-00"], roster).shares, roster, member)
    for bad in (
        b"",
        b"[" * 100_000,
        b'{"sealed": {}, "seed_digests": []}',
        Shares({**good.sealed, "eve": b""}, good.seed_digests).to_bytes(),
        Shares({**good.sealed, "site-01": b"short"}, good.seed_digests).to_bytes(),
        Shares(good.sealed, (b"short",)).to_bytes(),
        Shares(good.sealed, good.seed_digests * 2).to_bytes(),
    ):
        with pytest.raises(InvalidRequest):
            read_shares(bad, roster, member)
    for bad in (
        b"{}",
        b'{"site-00": [1], "site-01": [], "site-02": []}',
        RevealedShares(dict.fromkeys(names, (b"",))).to_bytes(),
    ):
        with pytest.raises(InvalidRequest):
            read_revealed_shares(bad, roster, names, names, "site-00")
    for bad in (b"{}", b"x" * 20_000, b"null"):
        with pytest.raises(InvalidRequest):
            read_offer(bad, "site-00")


@settings(max_examples=200, deadline=None)
@given(st.data())
def test_any_message_is_either_parsed_or_rejected(data: st.DataObject) -> None:
    good = data.draw(st.sampled_from(MESSAGES))
    cut = data.draw(st.integers(0, len(good)))
    odd = data.draw(
        st.binary(max_size=12) | st.sampled_from([b"null", b"NaN", b'"":', b"9" * 400, b"[[", b"\xff", b"==="])
    )
    content = good[:cut] + odd + good[cut + data.draw(st.integers(0, 12)) :]
    names = [member.client_id for member in FEW.members]
    for read in (
        lambda: read_offer(content, "site-00"),
        lambda: read_shares(content, FEW, FEW.members[0]),
        lambda: read_revealed_shares(content, FEW, names, names, "site-00"),
    ):
        with suppress(InvalidRequest):
            read()


def test_a_degenerate_public_key_is_rejected() -> None:
    with pytest.raises(InvalidRequest, match="not valid for key agreement"):
        crypto.derive_shared_key(crypto.new_key(), bytes(32), b"mask")


def test_a_vector_is_as_long_as_its_segments() -> None:
    roster, _ = roster_of(sites_of(RANKS))
    assert 2 * sum(segment_words(SPEC, segment) for segment in roster.segments) == vector_bytes(SPEC, GLOBAL_RANK)
    assert vector_bytes(SPEC, 2) == 2 * (len(METERS) + 15 + 2 * (12 + 9 + 10 + 14))
