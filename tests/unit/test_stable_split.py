"""The test split follows the person, and no record decides how another is read."""

import json
import random
from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from structlog.testing import capture_logs

from raflora.worker.agent.personalization.history import Federation, begin
from raflora.worker.agent.personalization.site_model import may_hold_opt_outs
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.loading import PreparedExamples, load_data
from raflora.worker.data.site_records import history_of, open_records
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state import egress
from raflora.worker.site_state.split_rule import FILE, USED_FILE, Use, read_rule
from raflora.worker.trainer_protocol import Load, ModelOrder

UNPREPARED = SimpleNamespace(examples=lambda rows, **_: PreparedExamples(rows, len(rows)))
TEXTS = "sequence-classification"
NOTES = [{"n": n, "text": f"Note {n}", "label": n % 2, "patient_id": n // 3 + 1} for n in range(300)]
SAVE = {
    "csv": lambda table, path: table.to_csv(path, index=False),
    "jsonl": lambda table, path: table.to_json(path, orient="records", lines=True),
    "parquet": lambda table, path: table.to_parquet(path),
    "xlsx": lambda table, path: table.to_excel(path, index=False),
}


def saved(folder, records, kind="csv", name="notes"):
    SAVE[kind](pd.DataFrame(records), folder / f"{name}.{kind}")
    return str(folder / f"{name}.{kind}")


def loaded(folder, records, kind="csv", *, task=TEXTS, labels=("no", "yes"), epsilon=0, seed=0, **data):
    """Load the records as the trainer of a site whose state folder, if it has one, is `folder`/state."""
    policy = SitePolicy(privacy=PrivacyPolicy(epsilon=epsilon) if epsilon else None)
    config = DataConfig(train=saved(folder, records, kind), **data)
    site = WorkerConfig(state_dir=folder / "state", model=ModelConfig(path="model"), data=config, policy=policy)
    order = ModelOrder(task, labels, (), (), 4, seed)
    history, is_independent = history_of(site, order)
    options = {"task": task, "labels": labels, "is_independent": is_independent, "history": history}
    found = load_data(config, UNPREPARED, seed=seed, offline=True, **options)
    train, test = ({int(row["n"]) for row in rows} for rows in (found.train, found.test))
    return SimpleNamespace(train=train, test=test, records=open_records(site, order, found, may_write=True))


@pytest.fixture
def site(tmp_path):
    (tmp_path / "state").mkdir()
    return tmp_path


@settings(max_examples=40)
@given(
    order=st.integers(0, 1000),
    kind=st.sampled_from(sorted(SAVE)),
    spell=st.sampled_from([int, float, "{:05}".format]),
    num_appended=st.integers(0, 60),
    group_column=st.sampled_from([None, "patient_id"]),
    epsilon=st.sampled_from([0, 8]),
)
def test_no_reordering_export_or_appended_record_moves_another(
    *, order, kind, spell, num_appended, group_column, epsilon, tmp_path_factory
):
    folder = tmp_path_factory.mktemp("export")
    before = loaded(folder, NOTES, group_column=group_column)
    more = [{"n": 300 + n, "text": f"note {n * 11}", "label": 1, "patient_id": 90 + n} for n in range(num_appended)]
    export = [
        {"label": "AB"[one["label"]], "patient_id": spell(one["patient_id"]), "text": f" {one['text'].upper()}"}
        | {"n": one["n"]}
        for one in [*NOTES, *more]
    ]
    random.Random(order).shuffle(export)  # noqa: S311
    options = {"group_column": group_column, "label_map": ("A=no", "B=yes"), "epsilon": epsilon, "seed": order}
    after = loaded(folder, export, kind, **options)
    assert 15 <= len(before.test) <= 45
    assert {n for n in after.test if n < 300} == before.test
    assert {n for n in after.train if n < 300} == before.train


@pytest.mark.parametrize(
    ("task", "labels", "record"),
    [
        ("causal-lm", (), lambda n: {"prompt": f"q{n // 2}", "response": f"a{n}"}),
        ("causal-lm", (), lambda n: {"messages": [{"role": "user", "content": f"q{n // 2}"}, answer(n)]}),
        ("seq2seq", (), lambda n: {"prompt": f"q{n // 2}", "response": f"a{n}"}),
        ("dpo", (), lambda n: {"prompt": f"q{n // 2}", "chosen": f"a{n}", "rejected": "no"}),
        ("token-classification", ("O", "B-X"), lambda n: {"tokens": ["word", f"w{n // 2}"], "tags": ["O", "O"]}),
        ("feature-classification", ("no", "yes"), lambda n: {"features": [n // 2 + 0.5, 0.25], "label": n % 2}),
    ],
)
def test_records_with_one_input_share_a_side_in_every_format(task, labels, record, tmp_path):
    records = [{"n": n, **record(n)} for n in range(200)]
    tested = [loaded(tmp_path, records, kind, task=task, labels=labels).test for kind in ("jsonl", "parquet", "csv")]
    assert tested[0] == tested[1] == tested[2] == {n ^ 1 for n in tested[0]}
    assert 6 <= len(tested[0]) <= 40


def answer(n):
    return {"role": "assistant", "content": f"a{n}"}


def test_one_instruction_for_all_records_still_gives_a_test_split(tmp_path):
    records = [{"n": n, "prompt": "Write a note.", "response": f"note {n}"} for n in range(200)]
    assert 10 <= len(loaded(tmp_path, records, task="causal-lm", labels=()).test) <= 30


def test_a_small_site_holds_out_one_record_and_keeps_it(site):
    trained = loaded(site, NOTES).train
    few = [one for one in NOTES if one["n"] in trained][:5]
    first = loaded(site, few)
    first.records.note(Use.TRAINED, 1)
    assert len(first.test) == 1
    assert loaded(site, NOTES).test & {one["n"] for one in few} == first.test


def unlucky_notes(folder):
    """Return 40 notes of which the hash holds out one, and all notes that it holds out."""
    whole = loaded(folder, NOTES)
    return [NOTES[n] for n in (min(whole.test), *sorted(whole.train)[:39])], whole.test


def test_a_small_site_holds_out_its_tenth_and_later_records_follow_the_hash(site, tmp_path_factory):
    few, by_hash = unlucky_notes(tmp_path_factory.mktemp("other"))
    first = loaded(site, few)
    first.records.note(Use.TRAINED, 1)
    assert len(first.test) == 4
    assert loaded(site, few[::-1]).test == first.test
    assert loaded(site, NOTES).test == first.test | by_hash


def test_with_a_budget_a_small_site_adds_nothing_to_the_hash(site, tmp_path_factory):
    few, by_hash = unlucky_notes(tmp_path_factory.mktemp("other"))
    assert loaded(site, few, epsilon=8).test == {min(by_hash)}


def test_a_small_site_that_has_trained_under_an_earlier_release_keeps_its_split(site, tmp_path_factory):
    few, by_hash = unlucky_notes(tmp_path_factory.mktemp("other"))
    loaded(site, few, epsilon=8).records.note(Use.TRAINED, 1)  # the hash alone decides, as it did then
    stored = json.loads((site / "state" / FILE).read_text())
    del stored["also_held"]
    (site / "state" / FILE).write_text(json.dumps(stored | {"with_answers": False}))
    with capture_logs() as logs:
        assert loaded(site, few).test == {min(by_hash)}
    assert "held-out records stay in the training split" not in [line["event"] for line in logs]


def test_a_small_site_trains_on_one_record_even_if_the_hash_holds_out_all(tmp_path):
    held = loaded(tmp_path, NOTES).test
    assert len(loaded(tmp_path, [NOTES[n] for n in held]).train) == 1


@pytest.mark.parametrize("change", ["new IDs", "larger holdout", "no groups"])
def test_a_trained_record_never_becomes_a_test_record(change, site):
    first = loaded(site, NOTES, group_column="patient_id")
    first.records.note(Use.TRAINED, 1)
    renamed = [one | {"patient_id": one["patient_id"] + 1000} for one in NOTES]
    with capture_logs() as logs:
        later = loaded(
            site,
            renamed if change == "new IDs" else NOTES,
            group_column=None if change == "no groups" else "patient_id",
            holdout=0.5 if change == "larger holdout" else 0.1,
        )
    assert first.train <= later.train
    assert "held-out records stay in the training split" in [line["event"] for line in logs]
    assert b"Note" not in (site / "state" / USED_FILE).read_bytes()


def test_a_test_file_loses_the_records_that_are_or_were_trained_on(site):
    test = saved(site, NOTES[90:120], name="test")
    loaded(site, NOTES[:100], test=test).records.note(Use.PERSONALIZED, 1)
    assert loaded(site, NOTES[:100], test=test).test == loaded(site, NOTES[:50], test=test).test == set(range(100, 120))


def test_a_record_with_noised_test_counts_is_never_trained_on(site):
    test = saved(site, NOTES[100:120], name="test")
    loaded(site, NOTES[:100], test=test, epsilon=8).records.note(Use.TESTED, 0)
    other = saved(site, NOTES[200:], name="test")
    assert loaded(site, NOTES[:150], test=other, epsilon=8).train == {*range(100), *range(120, 150)}


def test_a_test_file_with_other_ids_or_later_records_of_trained_persons(site):
    renamed = saved(site, [one | {"patient_id": one["patient_id"] + 1000} for one in NOTES[:110]], name="renamed")
    assert loaded(site, NOTES[:100], test=renamed, group_column="patient_id").test == set(range(100, 110))
    options = {"group_column": "patient_id", "epsilon": 8}
    with pytest.raises(DataError, match="as are 99 more"):
        loaded(site, NOTES[:100], test=renamed, **options)
    later = saved(site, [one | {"text": f"later {one['n']}"} for one in NOTES[60:120]], name="later")
    loaded(site, NOTES[:90], test=later, **options).records.note(Use.TRAINED, 1)
    assert loaded(site, NOTES[:60], test=later, **options).test == set(range(90, 120))


def test_a_corrected_answer_moves_no_trained_prompt(site):
    options = {"task": "causal-lm", "labels": (), "epsilon": 8}
    first = loaded(site, [{"n": n, "prompt": f"q{n}", "response": f"a{n}"} for n in range(200)], **options)
    first.records.note(Use.TRAINED, 1)
    corrected = [{"n": n, "prompt": f"q{n}", "response": f"a{n}."} for n in range(200)]
    assert loaded(site, corrected, **options).test <= first.test


def test_features_keep_their_side_when_a_format_drops_digits(tmp_path):
    vectors = np.random.default_rng(0).normal(0, 0.05, (200, 384)).astype(np.float32)
    records = [{"n": n, "features": own.tolist(), "label": n % 2} for n, own in enumerate(vectors)]
    exact, rounded = (loaded(tmp_path, records, kind, task="feature-classification") for kind in ("parquet", "jsonl"))
    assert exact.test == rounded.test


def test_there_is_no_leakage_test_if_the_trained_records_are_gone(site):
    loaded(site, NOTES).records.note(Use.TRAINED, 1)
    with pytest.raises(DataError, match="restore the data of the training"):
        loaded(site, [one | {"text": f"rewritten {one['n']}"} for one in NOTES]).records.members(0)


def test_trained_records_that_are_gone_or_have_another_answer_are_counted(site):
    options = {"task": "causal-lm", "labels": (), "group_column": "patient_id"}
    chats = [{"n": n, "patient_id": n, "prompt": f"q{n}", "response": f"Ada {n}"} for n in range(100)]
    first = loaded(site, chats, **options)
    first.records.note(Use.TRAINED, 2)
    gone, changed, *_ = sorted(first.train)
    assert not loaded(site, [one | {"patient_id": f"p{one['n']}"} for one in chats], **options).records.num_missing(0)
    chats[changed]["response"] = "somebody"
    del chats[gone]
    assert [loaded(site, chats, **options).records.num_missing(number) for number in (1, 2, 0)] == [0, 2, 2]
    used = site / "state" / USED_FILE
    header, _, entries = used.read_bytes().partition(b"\n")
    earlier = (entries[start : start + 21] for start in range(0, len(entries), 21))
    used.write_bytes(header + b"\n" + b"".join(entry for entry in earlier if entry[16] == Use.TRAINED))
    assert loaded(site, chats, **options).records.num_missing(0), "as an earlier release has noted them"


@pytest.mark.parametrize("field", ["tool_calls", "reasoning_content"])
def test_a_change_beside_an_answers_text_counts_and_moves_no_record(site, field):
    def chats(name):
        beside = {"tool_calls": [{"name": "book", "arguments": {"patient": name}}], "reasoning_content": name}
        answer = {"role": "assistant", "content": "Done.", field: beside[field]}
        return [{"n": n, "messages": [{"role": "user", "content": f"q{n}"}, answer]} for n in range(20)]

    options = {"kind": "jsonl", "task": "causal-lm", "labels": ()}
    first = loaded(site, chats("Adler"), **options)
    first.records.note(Use.TRAINED, 1)
    assert loaded(site, chats("Adler"), **options | {"kind": "parquet"}).records.num_missing(0) == 0
    changed = loaded(site, chats("somebody"), **options)
    assert (changed.records.num_missing(0), changed.test) == (len(first.train), first.test)


def test_the_training_file_as_test_file_is_evaluated_but_gives_no_leakage_test(site):
    found = loaded(site, NOTES, test=str(site / "notes.csv"))
    assert found.test == found.train
    with pytest.raises(DataError, match="never trained on"):
        found.records.members(0)


@pytest.mark.parametrize("change", ["shortened", "emptied", "no list", "no groups", "damaged"])
def test_a_person_who_opted_out_returns_only_if_the_site_confirms_it(site, change):
    first, second, *_ = dict.fromkeys(one["patient_id"] for one in NOTES)
    (site / "list.txt").write_text(f"{first}\n{second}\n")
    options = {"group_column": "patient_id", "opt_out": site / "list.txt", "opt_out_may_match_nobody": True}
    loaded(site, NOTES, **options)
    loaded(site, NOTES[::-1], **options)
    (site / "list.txt").write_text("" if change == "emptied" else f"{first}\n")
    options = {"no list": {"group_column": "patient_id"}, "no groups": {}}.get(change, options)
    if change == "damaged":
        (site / "state/opted-out.bin").write_bytes(b"cut")
    with pytest.raises(DataError, match="is damaged" if change == "damaged" else "opted out.*delete .*opted-out.bin"):
        loaded(site, NOTES, **options)
    (site / "state/opted-out.bin").unlink()
    loaded(site, NOTES, **options)


def test_a_list_that_is_set_later_moves_nobody_else(site):
    before = loaded(site, NOTES, group_column="patient_id")
    before.records.note(Use.TRAINED, 1)
    (site / "list.txt").write_text("1\n")
    after = loaded(site, NOTES, group_column="patient_id", opt_out=site / "list.txt")
    assert (after.train, after.test) == (before.train - {0, 1, 2}, before.test - {0, 1, 2})


def with_ids(*ids):
    return [*NOTES, *({**NOTES[0], "n": 900 + n, "text": f"Of {n}", "patient_id": one} for n, one in enumerate(ids))]


@pytest.mark.parametrize(
    ("first", "later", "dropped", "returns"),
    [
        (["p07"], ["p07", "p08"], ["p08"], True),
        (["p07", "p08"], ["p7", "p8"], ["p08"], True),
        (["p07"], ["p07", "p8"], ["p08"], True),
        (["p07"], ["p07"], ["p08"], False),
        (["p07"], ["p07", "p7"], [], False),
        (["p07"], ["p07", "p8"], [f"p{n}" for n in range(8, 10_010)], False),
    ],
    ids=["arrives later", "respelled", "both", "never arrives", "another person", "a register"],
)
def test_a_listed_person_is_remembered_without_records_and_in_any_spelling(site, first, later, dropped, returns):
    options = {"group_column": "patient_id", "opt_out": site / "list.txt"}
    (site / "list.txt").write_text("\n".join(["p07", *dropped]))
    loaded(site, with_ids(*first), **options)
    (site / "list.txt").write_text("p07\n")
    with pytest.raises(DataError, match="no longer lists 1 of") if returns else nullcontext():
        loaded(site, with_ids(*later), **options)


def train_round(site, number, **options):
    """Join and train as a worker does, and return the data settings and the IDs of the trained persons."""
    found = loaded(site, NOTES, **options)
    data = DataConfig(train=str(site / "notes.csv"), **options)
    config = WorkerConfig(state_dir=site / "state", model=ModelConfig(path="model"), data=data)
    load = Load(config.model_dump_json(), ModelOrder(TEXTS, (), (), (), 4, 0))
    begin(site / "state", Federation(load, "", "float32", 4))
    found.records.note(Use.TRAINED, number)
    return data, [NOTES[n]["patient_id"] for n in found.train]


def test_the_global_copy_predates_an_opt_out_only_if_a_listed_person_was_trained(site):
    listed = site / "list.txt"
    options = {"group_column": "patient_id", "opt_out": listed}
    listed.write_text("1\n2\n")
    data, trained = train_round(site, 1, **options)
    listed.write_text("patient_id\n2\n9999\n1\n")
    assert not may_hold_opt_outs(site / "state", data)
    listed.write_text(f"1\n2\n00{trained[0]}\n")
    assert may_hold_opt_outs(site / "state", data)
    train_round(site, 3, **options)
    assert may_hold_opt_outs(site / "state", data)


def test_an_opt_out_counts_if_earlier_rounds_knew_no_persons(site):
    _, trained = train_round(site, 1, group_by="none")
    (site / "list.txt").write_text(f"{trained[0]}\n")
    data, _ = train_round(site, 2, group_column="patient_id", opt_out=site / "list.txt")
    assert may_hold_opt_outs(site / "state", data)


def test_a_failed_first_start_is_no_join(site):
    egress.record(site / "state", egress.EgressEntry("failure"), time="then")
    assert not read_rule(site / "state").is_legacy


def test_only_records_that_an_adapter_has_seen_are_its_members(site):
    loaded(site, NOTES[:100]).records.note(Use.TRAINED, 1)
    loaded(site, NOTES[:200]).records.note(Use.TRAINED, 3)
    last = loaded(site, NOTES[::-1])
    last.records.note(Use.PERSONALIZED, 3)
    numbers = [int(one.row["n"]) for one in last.records.split.train]
    assert last.records.members(2) == [n < 100 for n in numbers]
    assert last.records.members(0) == [n < 200 for n in numbers]


@pytest.mark.parametrize("file", [FILE, USED_FILE])
def test_a_damaged_memory_stops_the_site(file, site):
    loaded(site, NOTES).records.note(Use.TRAINED, 1)
    (site / "state" / file).write_bytes((site / "state" / file).read_bytes()[:-3])
    with pytest.raises(DataError, match="restore it"):
        loaded(site, NOTES)


def test_a_site_that_had_joined_keeps_its_split_and_is_told_of_a_change(site):
    for kind in ("join", "update"):
        egress.record(site / "state", egress.EgressEntry(kind), time="2100-01-01T00:00:00+00:00")
    first = loaded(site, NOTES)
    assert len(first.test) == 30
    assert read_rule(site / "state").is_legacy
    with capture_logs() as logs:
        assert loaded(site, NOTES[::-1]).test < first.test
    assert "the data has changed since this site first trained" in [line["event"] for line in logs]
    assert loaded(site, NOTES, "jsonl").test == first.test
    assert not read_rule(site / "state").changed_digest


@pytest.mark.parametrize("kind", SAVE)
@pytest.mark.parametrize("key", ["group_column", "text_pair_column"])
@pytest.mark.parametrize("epsilon", [0, 8])
def test_a_named_column_must_exist(kind, key, epsilon, tmp_path):
    with pytest.raises(DataError, match=r"'patient_key' does not exist|not those that \[data\] names"):
        loaded(tmp_path, NOTES[:20], kind, epsilon=epsilon, **{key: "patient_key"})


MULTI_LABEL = {"task": "multi-label-classification", "labels": ("edema", "mass")}
LISTS = [{"n": n, "text": f"t{n}", "label": ("edema", "")[n % 2]} for n in range(40)]
MARKS = [{"n": n, "text": f"t{n}", "edema": ("1", "")[n % 2], "mass": "1"} for n in range(40)]
AGES = [{"n": n, "text": f"t{n}", "label": f"{n + 1}.125"} for n in range(40)]


@pytest.mark.parametrize(
    ("records", "options", "cure"),
    [
        ([*LISTS, LISTS[0] | {"label": "No Finding"}], MULTI_LABEL, {"label_map": ("=NA",)}),
        (
            [*MARKS, MARKS[0] | {"edema": "0"}, *[MARKS[0] | {"edema": "0"}] * 9],
            MULTI_LABEL | {"one_hot": True},
            {"label_map": ("=0",)},
        ),
        (
            [*AGES, AGES[0] | {"label": "1,5"}],
            {"task": "regression", "labels": ("age=0..99",)},
            {"decimal_separator": ","},
        ),
        (
            [*({"n": n, "text": f"t{n}"} for n in range(9)), {"n": 9, "prompt": "q", "response": "a"}],
            {"task": "causal-lm", "labels": (), "skip_empty": True},
            {"format": "text"},
        ),
    ],
)
def test_with_a_budget_a_convention_must_be_stated(records, options, cure, tmp_path):
    loaded(tmp_path, records, "jsonl", **options)
    with pytest.raises(DataError, match=f"no record may decide how others are read.*{next(iter(cure))}"):
        loaded(tmp_path, records, "jsonl", epsilon=8, **options)
    assert loaded(tmp_path, records, "jsonl", epsilon=8, **options, **cure).train


def test_with_a_budget_no_record_removes_or_keeps_others(tmp_path):
    unclear = [one | {"status": "discarded" if one["n"] < 5 else f"ward {one['n']}"} for one in NOTES]
    with pytest.raises(DataError, match="rejects this record"):
        loaded(tmp_path, unclear, epsilon=8, ignore_columns=("status",))
    with pytest.raises(DataError, match="max_examples"):
        loaded(tmp_path, NOTES, epsilon=8, max_examples=100)
    copies = saved(tmp_path, [one | {"text": "Note 0"} for one in NOTES[200:240]], name="test")
    with pytest.raises(DataError, match="also in the training data, as are 39 more"):
        loaded(tmp_path, NOTES[:100], epsilon=8, test=copies)
    assert len(loaded(tmp_path, NOTES[:100], epsilon=8, test=copies, group_column="patient_id").test) == 40
    padded = saved(tmp_path, [one | {"patient_id": f"{one['patient_id']:05}"} for one in NOTES[91:120]], name="test")
    assert loaded(tmp_path, NOTES[:91], epsilon=8, test=padded, group_column="patient_id").test == set(range(93, 120))
