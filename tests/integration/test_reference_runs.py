"""The federations that a release left in mid-round (tests/reference_runs.py) go on as with it, up to rounding.

Today's code finishes each, and the output is compared with the release's own (tests/reference_outcomes.py). That is
every journal event, every round's adapter, and every entry of the sites' egress logs, refusal logs and privacy ledgers.
Numbers have a tolerance, since another CPU rounds differently. Only these are left out:

- The digests of adapters, slices and replicas, and the statistics of a merge, which depend on its rounding.
- Times, versions, lease tokens, signatures, and the order of two sites' events.
- The bytes of secure aggregation messages, whose keys are fresh. Their digests are replaced by the egress entry that
  lists them, so the journal must still name the same message. Their sum is compared through the adapter.
- Which sites unmask a secure sum, since the fastest ones suffice. What such a site logs is compared.
- The consistency round, which 0.5.0 lacks: its step in the journal and the egress logs, and the promises of it.
- The mark on an evaluation that lacks a site, which earlier releases do not set.
- What follows from fresh noise in the private federation. The sum that was open at the stop takes its noise from
  stored secrets, so its result is compared. Of later sums and of noised counts, only the amount of noise is.

One value in the egress log must differ: 0.5.0 leaves the core matrices beside a slice out of an update's `num_tensors`.

The language models of 0.6.0 cannot go on to the same bytes. They sent basis sketches and input moments, so their open
exchange ends, and their open round starts again. So does that of the federations with the rule for few records.
"""

import asyncio
import json
import tarfile
from collections import defaultdict
from contextlib import chdir
from hashlib import sha256
from types import SimpleNamespace

import numpy as np
import pytest
from masking_sites import RANKS
from reference_outcomes import RESULTS, outcome_in, stored_outcomes
from reference_runs import MODES, TRAINER, archive_of, finish, origin_of, stops_of
from statistics_trainer import SPEC
from trainer_fork_server import without_torch

from raflora.common.secure_aggregation import narrow_words
from raflora.coordinator.stores.entry import Entry
from raflora.coordinator.stores.event_codec import entry_of, event_of
from raflora.worker.agent.personalization.history import read_history
from raflora.worker.agent.privacy.report import report_on

pytestmark = pytest.mark.search

# Only the presence of these keys is compared, and that of keys which end in "_at".
BY_CHANCE = {"time", "aggregation_seconds", "lease_token", "previous", "signature", "sum_key", "software_version"}
BY_CHANCE |= {"rounds_contributed"}  # of a site that joins again, before or after the open round has closed
BY_ROUNDING = {"adapter_digest", "slice_digest", "replica"}
TOLERANCES = {"recipe-5-plain": 0.01}  # of adapters; 0.7.0 expands a change to bfloat16
FEW_RECORDS = [mode for mode in MODES if "few-records" in mode]
UNMASKING = "open"  # the last step of a secure sum
CONFIRMING = "confirm"  # the consistency round of a sum with shared noise


@pytest.mark.parametrize("mode", [mode for mode in MODES if not (mode.startswith("language") or mode in FEW_RECORDS)])
def test_a_stored_federation_goes_on_to_the_same_result(mode, tmp_path, monkeypatch):
    with tarfile.open(archive_of(mode)) as archive:
        archive.extractall(tmp_path, filter="tar")
    stored = {stop: outcome_in(tmp_path / stop, 0) for stop in stops_of(mode)}
    if "skipping" in mode:  # as for the release's outcome
        monkeypatch.setitem(MODES, mode, MODES[mode] | {"rounds__min_clients": 4})
    monkeypatch.setattr(narrow_words, "MaskStream", lambda *_: SimpleNamespace(add_to=lambda words: words.fill(128)))
    finish_today(mode, tmp_path)

    for stop, then in stored_outcomes(mode).items():
        num_stored = len(stored[stop]["journal"])
        today = outcome_in(tmp_path / stop, num_stored)
        assert today["journal"][:num_stored] == stored[stop]["journal"]
        if origin_of(mode)[1] == "0.5.0" and MODES[mode].get("adapter__core"):
            correct_tensor_counts(then, stored=stored[stop])
        adapters = list(zip(then["adapters"], today["adapters"], strict=True))
        for one, other in adapters[:1] if mode == "private" else adapters:  # later ones have fresh noise
            assert np.linalg.norm(np.subtract(one, other)) <= TOLERANCES.get(mode, 1e-3) * np.linalg.norm(one)
        expected, found = (written_in(each, num_stored, is_private=mode == "private") for each in (then, today))
        assert [event["event"] for event in expected["journal"]].count("AdapterPublished") == num_rounds_of(mode)
        assert found.keys() == expected.keys()
        for name, entries in expected.items():
            for number, (entry, other) in enumerate(zip(found[name], entries, strict=False)):
                assert entry == approximately(other), f"stopped in the {stop}: {name}, entry {number}"
            assert len(found[name]) == len(entries), f"stopped in the {stop}: {name}"


@pytest.mark.parametrize("mode", ["language-plain", "language-secure"])
def test_a_language_model_goes_on_without_sketches_and_moments(mode, tmp_path):
    with tarfile.open(archive_of(mode)) as archive:
        archive.extractall(tmp_path, filter="tar")
    stored = {stop: outcome_in(tmp_path / stop, 0) for stop in stops_of(mode)}
    finish_today(mode, tmp_path)

    for stop, then in stored.items():
        today = outcome_in(tmp_path / stop, 0)
        assert today["journal"][: len(then["journal"])] == then["journal"]
        events = events_of(today["journal"])
        kinds = [event["event"] for event in events]
        ends = [kinds.count(kind) for kind in ("ExchangeFailed", "HeadComputed", "RoundAbandoned")]
        assert ends == ([1, 0, 0] if stop == "head" else [0, 1, 1])
        closed = [events[place - 1] for place, kind in enumerate(kinds) if kind == "AdapterPublished"]
        assert [len(event["inputs"]) for event in closed] == [len(RANKS)] * 3
        for site in RANKS:
            sent = today["sites"][site]["egress"][len(then["sites"][site]["egress"]) :]
            assert "sketch" not in json.dumps(sent)
            assert {entry["num_tensors"] for entry in sent if entry["kind"] == "update"} == {3 * len(SPEC.modules)}
        state = tmp_path / stop / "ada/state"
        assert {each.epoch_parts for each in read_history(state).plans.values()} == {3}, "a round trains on no more"
        assert report_on(state, None).left.basis_sketches == (mode == "language-plain" or stop == "round")


@pytest.mark.parametrize("mode", FEW_RECORDS)
def test_few_records_go_on_at_the_usual_rate_without_drift_correction(mode, tmp_path):
    with tarfile.open(archive_of(mode)) as archive:
        archive.extractall(tmp_path, filter="tar")
    then = outcome_in(tmp_path / "round", 0)
    finish_today(mode, tmp_path)

    today = outcome_in(tmp_path / "round", 0)
    assert today["journal"][: len(then["journal"])] == then["journal"]
    events = events_of(today["journal"])
    kinds = [event["event"] for event in events]
    assert kinds.count("RoundAbandoned") == 1
    closed = [events[place - 1] for place, kind in enumerate(kinds) if kind == "AdapterPublished"]
    assert [len(event["inputs"]) for event in closed] == [len(RANKS)] * 3
    first, *_, last = (event["change"]["training"] for event in events if event["event"] == "TrainingChanged")
    assert (first["is_outdated"], last["is_outdated"]) == (True, False)
    assert first["learning_rate"] > last["learning_rate"] == 0.01
    for site in RANKS:
        assert today["sites"][site]["refusals"] == then["sites"][site]["refusals"]
        plans = read_history(tmp_path / "round" / site / "state").plans
        assert [plans[number].corrects_drift for number in (1, 2, 3)] == [True, False, False]
        assert not (tmp_path / "round" / site / "state/drift").exists()


def num_rounds_of(mode):
    """The loss falls in every round, so a run that may make more passes does."""
    return 6 if mode in ("recipe-5-0.9.0-skipping-secure", "recipe-5-0.10.0-skipping") else 3


def finish_today(mode, folder):
    for stop in stops_of(mode):
        with chdir(folder / stop):
            asyncio.run(finish(mode, without_torch(TRAINER.stem)))


def correct_tensor_counts(outcome, *, stored):
    """Add one core matrix per module to the updates that 0.5.0 logged after the stop. Stored entries stay unchanged."""
    for site, logs in outcome["sites"].items():
        for entry in logs["egress"][len(stored["sites"][site]["egress"]) :]:
            if entry["kind"] == "update":
                entry["num_tensors"] += len(SPEC.modules)


def events_of(rows):
    """Return a journal's events with the defaults of the fields that they lack."""
    entries = (entry_of(event_of(Entry(0, 0.0, kind, body)), 0, 0.0) for kind, body in rows)
    return [{"event": entry.kind, **json.loads(entry.body)} for entry in entries]


def approximately(value):
    if isinstance(value, dict):
        return {name: approximately(each) for name, each in value.items()}
    if isinstance(value, list):
        return [approximately(each) for each in value]
    return pytest.approx(value, rel=1e-5, abs=1e-9) if isinstance(value, float) else value


def written_in(outcome, num_stored, *, is_private):
    """Return the entries of the journal and of the sites' files by name, without what chance decides."""
    events = events_of(outcome["journal"])
    aliases = drop_fresh_noise(events[num_stored:]) if is_private else {}
    written = defaultdict(list)
    for event in events:
        site = event.get("client", event).get("client_id")
        drop_later_fields(event)
        if event.get("step") != CONFIRMING and not (site and event.get("step") == UNMASKING):
            written[f"journal of {site}" if site else "journal"].append(event)
    unmaskings = set()
    for site, rank in RANKS.items():
        logs = outcome["sites"][site]
        ledger = logs["ledger"]
        marks = {}  # apart from `aliases`, because two sites can write the same entry in the same second
        for number, entry in enumerate(ledger):
            marks[sha256(json.dumps(entry, sort_keys=True).encode()).hexdigest()] = f"{site}'s ledger entry {number}"
        egress = []
        for entry in logs["egress"]:
            if entry["words"] == CONFIRMING:
                continue
            if entry["words"] != UNMASKING:
                aliases |= drop_fresh_bytes(entry, f"{site}'s egress entry {len(egress)}")
                egress.append(entry)
            elif rank == max(RANKS.values()):  # every sum needs one of these sites
                unmaskings.add(json.dumps(without_chance(entry | {"digest": None, "signer": None}, {})))
        written[f"ledger of {site}"] = ledger
        written[f"egress log of {site}"] = without_chance(egress, marks)
        written[f"refusals of {site}"] = logs["refusals"]
    written["unmasking in the egress logs"] = sorted(unmaskings)
    return without_chance(written, aliases)


def drop_later_fields(event):
    """Drop what only later releases write, and the statistics of a merge."""
    event.pop("confirms", None)
    event.pop("has_other_sites", None)
    if event.get("report_json"):
        clipped = json.loads(event["report_json"])["report"]["clipping"]["clipped"]
        event["report_json"] = json.dumps([(each["client_id"], each["low"], each["high"]) for each in clipped])
    for update in (each["update"] for each in (event, *event.get("inputs", ())) if "update" in each):
        update["num_examples"] = round(update["num_examples"] * (update.pop("rounds_covered") or 1))  # as stored then


def drop_fresh_noise(events):
    """Drop the scores, and the values of all results but the first. Return aliases for those results' adapters."""
    aliases = {}
    _, *later = (event for event in events if event["event"] in RESULTS)
    for number, event in enumerate(later):
        aliases.setdefault(event["adapter_digest"], f"noised adapter {number}")
        event.update(dict.fromkeys(event.keys() - {"event", "adapter_digest"}))
    for event in events:
        for pooled in event.get("pooled", ()):
            pooled["metrics"] = sorted(pooled["metrics"])
    return aliases


def drop_fresh_bytes(entry, name):
    """Drop an egress entry's random values. Return `name` as the alias of its digest, if that is random."""
    counts = entry.get("report", {}).get("noised_counts")
    if counts and counts[-1]:  # the last value is the variance of the others
        counts[:-1] = [None] * (len(counts) - 1)
    if not entry.get("report"):
        entry.pop("report", None)
    if entry["words"] == "work":
        entry["size_bytes"] = None  # the keys are signed, and signatures differ in length
    is_masked = entry["kind"] == "masking" or (entry["words"].startswith("masked") and entry["kind"] != "evaluation")
    if entry["kind"] == "evaluation":
        entry["digest"] = None  # of its slice
    return {entry["digest"]: name} if is_masked or entry["kind"] == "update" else {}


def without_chance(value, aliases, key=""):
    if key in BY_CHANCE or key in BY_ROUNDING or key.endswith("_at"):
        return None
    if key == "report_json" and value:
        return without_chance(json.loads(value), aliases)
    if isinstance(value, dict):
        return {name: without_chance(each, aliases, name) for name, each in value.items()}
    if isinstance(value, list):
        return [without_chance(each, aliases) for each in value]
    return aliases.get(value, value)
