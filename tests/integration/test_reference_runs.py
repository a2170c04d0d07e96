"""The federations that a release left in mid-round (tests/reference_runs.py) go on as with it, up to rounding.

Another CPU rounds differently, so no result is stored: the release and today's code each finish a copy, and the output
is compared. That is every journal event, every round's adapter, and every entry of the sites'
egress logs, refusal logs and privacy ledgers. Only these are left out:

- The digests of adapters, slices and replicas, and the statistics of a merge, which depend on its rounding.
- Times, lease tokens, signatures, and the order of two sites' events.
- The bytes of secure aggregation messages, whose keys are fresh. Their digests are replaced by the egress entry that
  lists them, so the journal must still name the same message. Their sum is compared through the adapter.
- Which sites unmask a secure sum, since the fastest ones suffice. What such a site logs is compared.
- The consistency round, which 0.5.0 lacks: its step in the journal and the egress logs, and the promises of it.
- The mark on an evaluation that lacks a site, which earlier releases do not set.
- What follows from fresh noise in the private federation. The sum that was open at the stop takes its noise from
  stored secrets, so its result is compared. Of later sums and of noised counts, only the amount of noise is.

Two values in the egress log must differ: 0.5.0 leaves the core matrices beside a slice out of an update's
`num_tensors`, and 0.6.0 does not count the layers of a sketch.

The secure language model cannot go on to the same bytes. Its sites hold results that 0.6.0 computed, which describe
token layers and must not be sent. The sites compute their sketches again, and the open round starts again.
"""

import asyncio
import json
import sqlite3
import tarfile
from collections import defaultdict
from contextlib import chdir, closing
from functools import cache
from hashlib import sha256
from types import SimpleNamespace

import numpy as np
import pytest
from masking_sites import RANKS
from reference_runs import LATE_SITE, MODES, PROGRAM, TRAINER, archive_of, finish, origin_of, run, stops_of
from releases import release_of
from safetensors.numpy import load_file
from statistics_trainer import SPEC
from trainer_fork_server import without_torch

from raflora.common.secure_aggregation import narrow_words
from raflora.common.version import software_version
from raflora.coordinator.stores.blobs import FileBlobs

pytestmark = pytest.mark.search

# Only the presence of these keys is compared, and that of keys which end in "_at".
BY_CHANCE = {"time", "aggregation_seconds", "lease_token", "previous", "signature", "sum_key"}
BY_CHANCE |= {"rounds_contributed"}  # of a site that joins again, before or after the open round has closed
BY_ROUNDING = {"adapter_digest", "slice_digest", "replica"}
COMPRESSED = {"recipe-5-plain": 0.01, "recipe-5-secure": 1e-3}  # tolerances; 0.7.0 expands a change to bfloat16
COMPRESSED |= {"recipe-5-skipping": 1e-3, "recipe-5-skipping-secure": 1e-3, "recipe-5-few-records": 1e-3}
COMPRESSED |= {"recipe-5-step-weights-secure": 1e-3}
COMPRESSED |= {"recipe-5-0.8.9-skipping": 1e-3, "recipe-5-0.8.9-skipping-secure": 1e-3}
COMPRESSED |= {"recipe-5-0.10.0-skipping": 1e-3, "recipe-5-0.10.0-few-records-secure": 1e-3}
RESULTS = ("HeadComputed", "AdapterPublished")
UNMASKING = "open"  # the last step of a secure sum
CONFIRMING = "confirm"  # the consistency round of a sum with shared noise


@pytest.fixture(scope="module")
def release_at(tmp_path_factory):
    """A release tells today's version, because the journal records the workers' versions."""
    folder = tmp_path_factory.mktemp("releases")
    return cache(lambda revision: release_of(revision, folder / revision, software_version()))


@pytest.mark.parametrize("mode", [mode for mode in MODES if mode != "language-secure"])
def test_a_stored_federation_goes_on_to_the_same_result(mode, release_at, tmp_path, monkeypatch):
    revision, version = origin_of(mode)
    for copy in ("stored", "then", "today"):
        with tarfile.open(archive_of(mode)) as archive:
            archive.extractall(tmp_path / copy, filter="tar")
    seed_as_today(tmp_path / "then" / TRAINER.name)
    let_sites_skip(mode, tmp_path / "then" / PROGRAM.name, monkeypatch)
    if mode in COMPRESSED and mode.endswith("secure"):
        round_to_nearest(release_at(revision), monkeypatch)
    run(release_at(revision), tmp_path / "then" / PROGRAM.name, "finish", mode, tmp_path / "then")
    finish_today(mode, tmp_path / "today")

    for stop in stops_of(mode):
        if version == "0.5.0" and MODES[mode].get("adapter__core"):
            correct_tensor_counts(tmp_path / "then" / stop, stored=tmp_path / "stored" / stop)
        num_stored = len(events_in(tmp_path / "stored" / stop))
        expected = written_in(tmp_path / "then" / stop, num_stored, is_private=mode == "private")
        found = written_in(tmp_path / "today" / stop, num_stored, is_private=mode == "private")
        for event in (*expected["journal"], *found["journal"]):
            if event.get("report_json"):
                clipped = event["report_json"]["report"]["clipping"]["clipped"]
                event["report_json"] = [(each["client_id"], each["low"], each["high"]) for each in clipped]
        if mode == "private":  # only the first result has no fresh noise
            then, today = (results_in(tmp_path / copy / stop, num_stored)[0] for copy in ("then", "today"))
            assert today == then
            assert "RoundAbandoned" not in [event["event"] for event in found["journal"]]
        else:
            compare_adapters(
                tmp_path / "then" / stop, tmp_path / "today" / stop, num_stored, COMPRESSED.get(mode, 1e-3)
            )
        assert [event["event"] for event in expected["journal"]].count("AdapterPublished") == num_rounds_of(mode)
        assert found.keys() == expected.keys()
        for name, entries in expected.items():
            for number, (entry, other) in enumerate(zip(found[name], entries, strict=False)):
                assert entry == other, f"stopped in the {stop}: {name}, entry {number}"
            assert len(found[name]) == len(entries), f"stopped in the {stop}: {name}"


def test_a_secure_language_model_goes_on_without_sending_what_the_earlier_release_computed(tmp_path):
    with tarfile.open(archive_of("language-secure")) as archive:
        archive.extractall(tmp_path, filter="tar")
    num_stored = {stop: len(events_in(tmp_path / stop)) for stop in stops_of("language-secure")}
    finish_today("language-secure", tmp_path)

    for stop in num_stored:
        events = events_in(tmp_path / stop)
        kinds = [event["event"] for event in events]
        assert (kinds.count("HeadComputed"), kinds.count("AdapterPublished")) == (1, 3)
        closed = [events[place - 1] for place, kind in enumerate(kinds) if kind == "AdapterPublished"]
        assert [len(event["inputs"]) for event in closed] == [len(RANKS)] * 3
        assert ("RoundAbandoned" in kinds) == (stop == "round")
        given_up = events[num_stored[stop] : kinds.index("RoundAbandoned")] if stop == "round" else []
        senders = {event["client_id"] for event in given_up if event["event"] == "UpdateAccepted"}
        assert senders <= {"bob", LATE_SITE}, "one sends no moments, and the other had not trained yet"
    for site in RANKS.keys() - {"bob"}:  # which has a privacy budget
        assert (tmp_path / "head" / site / "state/basis-sketch.safetensors").exists(), "it was computed again"


def num_rounds_of(mode):
    """The loss falls in every round, so a run that may make more passes does."""
    return 6 if mode == "recipe-5-0.10.0-skipping" else 3


def seed_as_today(trainer):
    """Make an archived trainer draw the same numbers as today's."""
    text = trainer.read_text().replace("repr(inputs)", "repr([len(x) if type(x) is bytes else x for x in inputs])")
    trainer.write_text(text.replace("read_bytes())\n        gradients =", "read_bytes().hex())\n        gradients ="))


def let_sites_skip(mode, program, monkeypatch):
    """Lower `min_clients` for both releases. Today, no site skips a round with the stored value, which is all five."""
    if "skipping" in mode:
        program.write_text(program.read_text().replace('"rounds__min_clients": 5', '"rounds__min_clients": 4'))
        monkeypatch.setitem(MODES, mode, MODES[mode] | {"rounds__min_clients": 4})


def compare_adapters(expected, found, start, tolerance):
    """Compare every adapter that was published after the stop."""
    for which in range(len(results_in(expected, start))):
        then, today = (weights_in(folder, start, which) for folder in (expected, found))
        assert np.linalg.norm(today - then) <= tolerance * np.linalg.norm(then)


def round_to_nearest(release, monkeypatch):
    """Take chance out of the 8-bit words. The two releases draw other thresholds, whose noise would hide a change."""
    source = release.source / "common/secure_aggregation/narrow_words.py"
    text = source.read_text()
    text = text.replace("shake_128(sha256(steps.data).digest()).digest(steps.size)", "bytes([128]) * steps.size")
    text = text.replace("MaskStream(steps[:, :_SEED_VALUES].tobytes(), 0).add_to(drawn)", "drawn.fill(128)")
    source.write_text(text)
    monkeypatch.setattr(narrow_words, "MaskStream", lambda *_: SimpleNamespace(add_to=lambda words: words.fill(128)))


def results_in(folder, start):
    return [event["adapter_digest"] for event in events_in(folder)[start:] if event["event"] in RESULTS]


def weights_in(folder, start, which):
    """Return the products of the factors of one adapter that was published after the stop."""
    found = load_file(FileBlobs(folder / "coordinator/state/blobs").open(results_in(folder, start)[which]))
    return np.concatenate([(found[f"{m.name}.lora_B"] @ found[f"{m.name}.lora_A"]).ravel() for m in SPEC.modules])


def finish_today(mode, folder):
    for stop in stops_of(mode):
        with chdir(folder / stop):
            asyncio.run(finish(mode, without_torch(TRAINER.stem)))


def correct_tensor_counts(folder, *, stored):
    """Add one core matrix per module to the updates that 0.5.0 logged after the stop. Stored entries stay unchanged."""
    for site in RANKS:
        log = f"{site}/state/egress.jsonl"
        entries = lines_in(folder / log)
        for entry in entries[len(lines_in(stored / log)) :]:
            if entry["kind"] == "update":
                entry["num_tensors"] += len(SPEC.modules)
        (folder / log).write_text("".join(f"{json.dumps(entry)}\n" for entry in entries))


def written_in(folder, num_stored, *, is_private):
    """Return the entries of the journal and of the sites' files by name, without what chance decides."""
    events = events_in(folder)
    aliases = drop_fresh_noise(events[num_stored:]) if is_private else {}
    written = defaultdict(list)
    for event in events:
        site = event.get("client", event).get("client_id")
        event.pop("confirms", None)
        event.pop("has_other_sites", None)
        for update in (each["update"] for each in (event, *event.get("inputs", ())) if "update" in each):
            update["num_examples"] = round(update["num_examples"] * update.pop("rounds_covered", 1))  # as stored then
        if event.get("step") != CONFIRMING and not (site and event.get("step") == UNMASKING):
            written[f"journal of {site}" if site else "journal"].append(event)
    unmaskings = set()
    for site, rank in RANKS.items():
        state = folder / site / "state"
        ledger = json.loads(file.read_text())["trainings"] if (file := state / "privacy.json").exists() else []
        marks = {}  # apart from `aliases`, because two sites can write the same entry in the same second
        for number, entry in enumerate(ledger):
            marks[sha256(json.dumps(entry, sort_keys=True).encode()).hexdigest()] = f"{site}'s ledger entry {number}"
        egress = []
        for entry in lines_in(state / "egress.jsonl"):
            if entry["words"] == CONFIRMING:
                continue
            if entry["words"] != UNMASKING:
                aliases |= drop_fresh_bytes(entry, f"{site}'s egress entry {len(egress)}")
                egress.append(entry)
            elif rank == max(RANKS.values()):  # every sum needs one of these sites
                unmaskings.add(json.dumps(without_chance(entry | {"digest": None, "signer": None}, {})))
        written[f"ledger of {site}"] = ledger
        written[f"egress log of {site}"] = without_chance(egress, marks)
        written[f"refusals of {site}"] = lines_in(state / "refusals.jsonl")
    written["unmasking in the egress logs"] = sorted(unmaskings)
    return without_chance(written, aliases)


def events_in(folder):
    with closing(sqlite3.connect(folder / "coordinator/state/journal.sqlite")) as journal:
        rows = journal.execute("SELECT kind, body FROM journal ORDER BY sequence").fetchall()
    return [{"event": kind, **json.loads(body)} for kind, body in rows]


def lines_in(file):
    return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []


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
    entry.get("report", {}).pop("basis_sketch", None)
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
