"""Label sets, numbers and recordings as people write them, and the arithmetic of their heads and metrics."""

import json
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import soundfile
from sklearn.linear_model import Ridge
from sklearn.metrics import f1_score, roc_auc_score
from structlog.testing import capture_logs

from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.lora.head_statistics import HeadStatistics, OutputLayer
from raflora.common.lora.ridge_head import with_ridge_head, without_small_groups
from raflora.common.lora.statistics_file import check_statistics
from raflora.common.lora.target_range import in_standard_units, in_target_units, target_range
from raflora.common.reports.combined_metrics import combined_metrics
from raflora.common.reports.counting import count_label_sets
from raflora.common.reports.counts import CountLimits, add_counts, decode_counts, encode_counts
from raflora.common.reports.report import report_of
from raflora.coordinator.watching.warnings import _shortfall
from raflora.worker.agent.personalization.pipeline import Gain
from raflora.worker.agent.personalization.scheduler import gain_fractions
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.agent.privacy.disclosure import reported_evaluation
from raflora.worker.config import DataConfig
from raflora.worker.data.columns.checks import Table, known_records
from raflora.worker.data.columns.detection import detect_columns, usual_settings
from raflora.worker.data.records.audio import read_audio
from raflora.worker.data.records.targets import LabelSetReader, NumberReader
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy
from raflora.worker.prediction.records import recordings_in, warn_unread_files
from raflora.worker.readers.reading import read_rows
from raflora.worker.readers.rows import DataError, NumberText, Row
from raflora.worker.trainer.tasks.regression import regression_metrics
from raflora.worker.trainer.tasks.speech import SpeechToText

CODES = ("I10", "E11", "pain, chest")
FEATURES = np.random.default_rng(0).standard_normal((200, 6)) + 1
ADAPTER = Adapter({"layer": Factors(np.ones((1, 2), np.float32), np.ones((2, 1), np.float32))}, {})


def rows_of(*cells: Any) -> list[Row]:
    return [Row(f"line {number}", Path(), {"label": cell}) for number, cell in enumerate(cells, start=2)]


def numbers_in(*cells: Any, **settings: Any) -> list[float]:
    reader = NumberReader(["y=0..2000"], DataConfig(**settings))
    rows = rows_of(*cells)
    reader.look_at(rows)
    return [reader.value(row)[0] * 500 + 1000 for row in rows]


def statistics_for(targets: Any) -> tuple[HeadStatistics, OutputLayer]:
    joint = np.column_stack([FEATURES, targets])
    layer = OutputLayer("head", 1, joint.shape[1], True, joint.shape[1] - 6)
    return HeadStatistics(np.array([200.0]), joint.sum(axis=0)[None], joint.T @ joint), layer


@pytest.mark.parametrize(
    "cell",
    [["I10", "E11"], "I10;E11", "e11 | i10;", "I10, E11", "I10 E11", "['I10' 'E11']", '["I10", "E11"]', "{I10,E11}"],
)
def test_a_label_set_has_many_spellings(cell: Any) -> None:
    assert LabelSetReader(CODES, DataConfig()).value(rows_of(cell)[0]) == [1, 1, 0]


def test_a_label_set_may_be_empty_and_a_name_may_hold_a_comma() -> None:
    rows = rows_of("", None, [], "[]", "pain, chest", "pain, chest; I10")
    assert [LabelSetReader(CODES, DataConfig()).indices(row) for row in rows] == [*[set()] * 4, {2}, {0, 2}]


def test_a_comma_between_numeric_labels_is_no_decimal_comma() -> None:
    assert LabelSetReader(("0", "1", "2"), DataConfig()).indices(rows_of("2,0")[0]) == {0, 2}


@pytest.mark.parametrize("cell", ["I10;J45", [0, 1, 0]])
def test_an_unknown_label_or_an_index_is_refused(cell: Any) -> None:
    with pytest.raises(DataError, match=r"line 2: .* none of the federation's labels"):
        LabelSetReader(CODES, DataConfig()).value(rows_of(cell)[0])


def test_a_missing_label_column_is_not_read_as_zeros() -> None:
    rows = [Row("line 2", Path(), {"text": "a b c", "I10": 1, "E11": 0})]
    with pytest.raises(ConfigError, match="no column for the label 'pain, chest'"):
        detect_columns("multi-label-classification", CODES, rows)


def test_the_column_decides_what_a_separator_means() -> None:
    assert numbers_in("3,5", "1.234", "1,234", "1 234,5", "\u22122") == pytest.approx([3.5, 1234, 1.234, 1234.5, -2])
    assert numbers_in("3.5", "1.234", "1,234", 7, "1e3") == pytest.approx([3.5, 1.234, 1234, 7, 1000])
    assert numbers_in("3,5", NumberText("1.234")) == pytest.approx([3.5, 1.234])
    assert numbers_in("1,234", decimal_separator=",") == pytest.approx([1.234])


@pytest.mark.parametrize(
    ("cell", "said"),
    [("1,234", "may mean 1.234 or 1234"), ("5 mg", "without a unit"), ("inf", "finite"), (999_999, "check the unit")],
)
def test_an_unclear_number_is_refused(cell: Any, said: str) -> None:
    with pytest.raises(DataError, match=said):
        numbers_in(cell)


@pytest.mark.parametrize("label", ["age", "age=9..1", "age=0..inf", "age=0,5..1", "=0..1"])
def test_a_target_needs_a_name_and_a_range(label: str) -> None:
    with pytest.raises(ConfigError, match=r"NAME=LOW\.\.HIGH"):
        target_range([label])


def test_the_regression_head_is_scikit_learns_ridge_and_is_exported_in_the_targets_units() -> None:
    targets = FEATURES @ np.arange(6.0)
    statistics, layer = statistics_for(targets)
    found = with_ridge_head(ADAPTER, layer, statistics, of_labels=False)
    assert found is not None
    expected = Ridge(alpha=200 * FEATURES.var(axis=0).mean()).fit(FEATURES, 2000 + 5 * targets)
    exported = in_target_units(found, "regression", ["year=1990..2010"])
    assert exported.tensors["head.weight"][0] == pytest.approx(expected.coef_, abs=1e-4)
    assert exported.tensors["head.bias"][0] == pytest.approx(expected.intercept_)
    back = in_standard_units(exported, "regression", ["year=1990..2010"])
    assert back.tensors["head.bias"] == pytest.approx(found.tensors["head.bias"], abs=1e-4)


def test_the_multi_label_head_finds_a_rare_label_without_statistics_of_single_records() -> None:
    labels = np.column_stack([FEATURES[:, 0] > 1, FEATURES[:, 1] > 2.2, np.arange(200) == 7, np.arange(200) != 7])
    statistics, layer = statistics_for(labels)
    sent = without_small_groups(statistics, layer, min_records=3)
    check_statistics(sent, 200, "the site")
    assert not sent.second_moment[8, :6].any()
    assert sent.second_moment[9, :6] == pytest.approx(FEATURES.sum(axis=0))
    assert sent.second_moment[6, 7] == 0 < statistics.second_moment[6, 7]
    head = with_ridge_head(ADAPTER, layer, sent, of_labels=True)
    assert head is not None
    found = FEATURES @ head.tensors["head.weight"].T + head.tensors["head.bias"] > 0
    assert min(f1_score(labels[:, :2], found[:, :2], average=None)) > 0.75


def test_the_sites_label_counts_give_scikit_learns_metrics_of_all_records() -> None:
    true = FEATURES[:, :3] > 1.5
    scores = 1 / (1 + np.exp(3 - FEATURES[:, :3] - FEATURES[:, 3:]))
    parts = [encode_counts(count_label_sets(scores[part], true[part])) for part in (slice(30), slice(30, None))]
    report = report_of(add_counts(list(map(decode_counts, parts))))
    for average in ("micro", "macro"):
        assert report.metrics[f"{average}_f1"].value == pytest.approx(f1_score(true, scores > 0.5, average=average))
    expected = roc_auc_score(true, scores, average=None)
    assert [one.metrics["auroc"].value for one in report.classes] == pytest.approx(expected, abs=0.005)


def test_a_label_with_few_records_is_left_out_of_the_counts() -> None:
    counts = count_label_sets(np.full((8, 2), 0.9), [[1, 1], *[[1, 0]] * 3, *[[0, 0]] * 4], CountLimits(3))
    assert (counts.confusion, counts.is_reduced) == ({(0, 0): 4, (2, 0): 4}, True)
    assert set(counts.positives) == set(counts.negatives) == {0}


@pytest.mark.parametrize(
    ("name", "rate", "subtype"), [("a.wav", 8000, "ULAW"), ("a.wav", 44100, "FLOAT"), ("a.FLAC", 96000, "PCM_24")]
)
def test_a_recording_is_the_same_at_any_rate(name: str, rate: int, subtype: str, tmp_path: Path) -> None:
    tone = np.sin(np.arange(rate) * 2000 / rate)
    soundfile.write(tmp_path / name, np.column_stack([0.2 * tone, 0.6 * tone]), rate, subtype)
    for cell in (name, {"bytes": (tmp_path / name).read_bytes()}):
        found = read_audio(Row("line 2", tmp_path, {"audio": cell}), "audio", 16000)
        assert found[200:-200] == pytest.approx(0.4 * np.sin(np.arange(16000) / 8)[200:-200], abs=0.02)


@pytest.mark.parametrize(
    ("name", "said"), [("long.wav", "lasts 31.0 s"), ("text.wav", "cannot be read"), ("no.wav", "is not a file")]
)
def test_an_unusable_recording_is_named(name: str, said: str, tmp_path: Path) -> None:
    soundfile.write(tmp_path / "long.wav", np.zeros(31_000), 1000)
    (tmp_path / "text.wav").write_text("not sound")
    with pytest.raises(DataError, match=f"line 2: '{name}' in column 'audio' {said}"):
        read_audio(Row("line 2", tmp_path, {"audio": name}), "audio", 16000)


def test_two_columns_with_usual_names_need_a_choice() -> None:
    rows = [Row("line 2", Path(), {"source": "pubmed", "text": "a long report", "summary": "a report"})]
    flags = "--set data.prompt_column=source or --set data.prompt_column=text"
    with pytest.raises(ConfigError, match=flags):
        usual_settings(Table("seq2seq", (), rows, DataConfig()))
    with pytest.raises(ConfigError, match=flags):
        detect_columns("seq2seq", (), rows)
    assert usual_settings(Table("seq2seq", (), rows, DataConfig(prompt_column="text"))) == {
        "response_column": "summary"
    }
    assert detect_columns("seq2seq", (), rows, {"prompt_column": "text"}).given == "text"


def test_predictions_are_scored_against_the_column_with_the_targets_name() -> None:
    table = Table("regression", ["los=0..30"], [Row("line 2", Path(), {"label": "1", "los": "3,5"})], DataConfig())
    assert usual_settings(table) == {"label_column": "los", "decimal_separator": ","}
    assert usual_settings(replace(table, config=DataConfig(label_column="label"))) == {}


def test_word_errors_count_punctuation_only_in_numbers() -> None:
    differing = [("2.5 mg", "25 mg"), ("1/2", "12"), ("is -3", "is 3"), (".5", "5")]
    same = [("Chest-pain.", "chest pain"), ("COVID-19", "covid 19"), ("\u22123", "-3"), ("It's 2.5.", "its 2.5")]
    errors = SpeechToText().compare(*zip(*differing, *same, strict=True))[:, 0]
    assert errors.tolist() == [1] * len(differing) + [0] * len(same)


def test_rounded_metrics_have_no_moments_and_still_give_the_pooled_rmse() -> None:
    policy = SitePolicy(privacy=PrivacyPolicy(epsilon=8, metrics="rounded"))
    true = np.arange(1040.0, 1050)
    sent = [reported_evaluation(policy, regression_metrics(true + 9 * off, true + 10 * off), 10) for off in (1, 7)]
    assert sent[0].keys() == {"mae", "rmse", "r2"}
    assert combined_metrics([(10, own) for own in sent]) == pytest.approx({"rmse": 5})


@pytest.mark.parametrize(
    ("settings", "count", "is_sent"),
    [({}, 2, False), ({}, 3, True), ({"min_class_records": 2}, 2, True)]
    + [({key: 10}, 9, False) for key in ("min_class_records", "min_cell_size")],
)
def test_the_policy_decides_how_few_targets_have_moments(settings: dict[str, Any], count: int, is_sent: bool) -> None:
    metrics = regression_metrics(np.arange(float(count)), np.ones(count))
    sent = reported_evaluation(SitePolicy(**settings), metrics, count)
    assert sent.keys() - {"mae", "rmse"} == ({"target_mean", "target_sd", "r2"} if is_sent else set())


@pytest.mark.parametrize(
    ("splits", "said"),
    [
        ([("1.250", "980"), ("3,5", "1.250")], "'1.250' was read with a decimal point"),
        ([("3,5", "2.5", "12.500")], "'12.500' has two possible values"),
        ([("3,5", "2.5"), ("12.500",)], "'12.500' has two possible values"),
    ],
)
def test_contradicting_separators_are_refused(splits: list[tuple[str, ...]], said: str) -> None:
    reader = NumberReader(["y=0..2000"], DataConfig())
    for cells in splits[:-1]:
        reader.look_at(rows_of(*cells))
    with pytest.raises(DataError, match=said):
        reader.look_at(rows_of(*splits[-1]))


@pytest.mark.parametrize("cell", ["NA", "n/a", "NULL", "null"])
def test_missing_labels_are_not_an_empty_label_set(cell: str) -> None:
    reader = LabelSetReader(CODES, DataConfig())
    rows = rows_of(cell, "", "I10")
    assert list(map(reader.is_given, rows)) == [False, True, True]
    assert reader.value(rows[0]) == [-1, -1, -1]
    assert known_records(Table("multi-label-classification", CODES, rows, DataConfig()))[0] == rows[1:]
    assert LabelSetReader((cell, "I10"), DataConfig()).indices(rows[0]) == {0}


def test_a_list_of_marks_is_not_read_as_numeric_labels() -> None:
    with pytest.raises(DataError, match="names a label twice"):
        LabelSetReader(("0", "1", "2"), DataConfig()).value(rows_of([0, 0, 1])[0])


def test_a_gain_with_a_negative_score_is_not_sent() -> None:
    gain = Gain("", Kept.ALONE, 10, alone=0.0, together=0.5, home=1.0, give_or_take=0.1)
    assert gain_fractions(gain) == {"alone": 0.0, "together": 0.5, "home": 1.0, "give_or_take": 0.1}
    assert gain_fractions(replace(gain, alone=-0.4)) == {}


def test_the_baseline_warning_speaks_of_labels() -> None:
    report = report_of(count_label_sets(np.full((8, 2), 0.1), [[1, 0], [0, 1]] * 4))
    assert _shortfall(json.dumps(asdict(report))) == "it predicts almost no label correctly"


def test_a_folder_gives_its_recordings_in_any_format_and_counts_other_files(tmp_path: Path) -> None:
    (tmp_path / "day").mkdir()
    names = {"a.mp3": None, "b.ogg": None, "c.wav": "GSM610", "day/d.flac": None}
    for name, subtype in names.items():
        soundfile.write(tmp_path / name, 0.5 * np.sin(np.arange(8000) / 4), 8000, subtype)
    (tmp_path / "e.m4a").touch()
    rows = recordings_in(tmp_path, DataConfig())
    assert [row["audio"] for row in rows] == list(names)
    assert [read_audio(row, "audio", 16_000).std() for row in rows] == pytest.approx([0.35] * 4, abs=0.03)
    with capture_logs() as logs:
        warn_unread_files(tmp_path, rows)
    assert [log["endings"] for log in logs] == [".m4a (1)"]


def test_common_voice_and_chexpert_tables_are_read_as_they_come(tmp_path: Path) -> None:
    (tmp_path / "clips").mkdir()
    (clip := tmp_path / "clips/a.mp3").touch()
    (table := tmp_path / "train.tsv").write_text('client_id\tpath\tsentence\nf3\ta.mp3\t"Stop," she said.\n')
    (row,) = read_rows(table)
    assert detect_columns("speech-to-text", ["en"], [row]).columns == {
        "audio_column": "path",
        "text_column": "sentence",
    }
    assert row["sentence"] == '"Stop," she said.'
    assert row.file("a.mp3") == row.file(f"{tmp_path.name}/clips/a.mp3") == clip


@pytest.mark.parametrize(
    ("task", "record", "settings"),
    [
        ("sequence-classification", {"text": "a", "urgent": "yes"}, {"label_column": "urgent"}),
        ("sequence-classification", {"text": "a", "no": 0, "yes": 1}, {"one_hot": True}),
        ("sequence-classification", {"text": "a", "age": 50}, {}),
        ("image-classification", {"file": "a.png", "dx": "no"}, {"image_column": "file", "label_column": "dx"}),
        ("causal-lm", {"question": "a", "output": "b"}, {"prompt_column": "question", "response_column": "output"}),
    ],
)
def test_predictions_use_the_columns_that_joining_finds(task: str, record: Any, settings: Any) -> None:
    assert usual_settings(Table(task, ["no", "yes"], [Row("", Path(), record)], DataConfig())) == settings
