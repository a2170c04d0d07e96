"""An experiment's data: found in the right folder, labeled as on a worker, and subsampled deterministically."""

import json
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pytest
from experiments import LABELS, TEST, TRAIN, experiment_of, write_rows, write_texts
from pydantic import ValidationError

from raflora.common.errors import ConfigError
from raflora.common.settings import DATA_VARIABLE
from raflora.simulation.data.digits import digits_task
from raflora.simulation.data.text_data import Corpus, DataLocator, read_test, read_train
from raflora.worker.readers.rows import DataError

pytestmark = pytest.mark.torch


@pytest.fixture(autouse=True)
def _no_data_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(DATA_VARIABLE, raising=False)


def train_of(folder: Path, clients: Any = None, /, **data: Any) -> Corpus:
    experiment = experiment_of(data=data, clients=clients or {})
    return read_train(DataLocator(experiment.data, folder), experiment.clients, offline=True)


def test_rows_have_numbers_of_classes_whether_the_file_has_names_or_numbers(tmp_path: Path) -> None:
    write_texts(tmp_path)
    train = train_of(tmp_path)
    test = read_test(DataLocator(experiment_of().data, tmp_path), offline=True)
    assert train.class_names == test.class_names == LABELS
    assert train.texts("text") == [text for text, _ in TRAIN]
    assert train.labels.tolist() == [LABELS.index(label) for _, label in TRAIN]
    assert test.labels.tolist() == [LABELS.index(label) for _, label in TEST]
    assert train.groups is None
    assert len(test) == len(TEST)


def test_labels_can_be_listed_in_the_experiment(tmp_path: Path) -> None:
    write_texts(tmp_path)
    assert train_of(tmp_path, labels_file=None, labels=LABELS).labels.tolist() == train_of(tmp_path).labels.tolist()


def test_a_subsample_is_deterministic_and_in_file_order(tmp_path: Path) -> None:
    write_texts(tmp_path)
    part = train_of(tmp_path, max_train=5)
    texts = [text for text, _ in TRAIN]
    positions = [texts.index(text) for text in part.texts("text")]
    assert positions == sorted(set(positions))
    assert len(positions) == 5
    assert positions != [0, 1, 2, 3, 4]
    assert train_of(tmp_path, max_train=5).texts("text") == part.texts("text")
    assert len(train_of(tmp_path, max_train=100)) == len(TRAIN)


def test_csv_is_read_too(tmp_path: Path) -> None:
    write_texts(tmp_path)
    (tmp_path / "train.csv").write_text("intent,said\nvery,the film\n0,good\n")
    corpus = train_of(tmp_path, train="train.csv", text_column="said", label_column="intent")
    assert (corpus.texts("said"), corpus.labels.tolist()) == (["the film", "good"], [2, 0])


def test_the_experiment_s_data_folder_comes_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, text in (("own", "film"), ("environment", "book")):
        write_texts(tmp_path / name)
        write_rows(tmp_path / name / "train.jsonl", [{"text": text, "label": 0}])
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path / "environment"))
    assert train_of(tmp_path, folder="own").texts("text") == ["film"]
    assert train_of(tmp_path).texts("text") == ["book"]


def test_the_experiments_folder_is_searched_after_the_environments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_texts(tmp_path)
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path / "elsewhere"))
    assert len(train_of(tmp_path)) == len(TRAIN)


def test_a_missing_file_names_the_setting_and_all_places(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_texts(tmp_path)
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path / "environment"))
    with pytest.raises(ConfigError) as refused:
        train_of(tmp_path, train="nowhere.jsonl")
    for part in ("data.train 'nowhere.jsonl'", "data.folder (not set)", DATA_VARIABLE, "environment", str(tmp_path)):
        assert part in str(refused.value)
    with pytest.raises(ConfigError, match=r"data\.labels_file 'gone\.json'.*data\.folder \(here\)"):
        train_of(tmp_path, folder="here", labels_file="gone.json")


@pytest.mark.parametrize("content", ["{", "{}", '["one"]', '["one", 2]'])
def test_a_labels_file_of_another_kind_is_refused(tmp_path: Path, content: str) -> None:
    write_texts(tmp_path)
    (tmp_path / "labels.json").write_text(content)
    with pytest.raises(ConfigError, match=r"data\.labels_file: .*(no JSON list|is not JSON)"):
        train_of(tmp_path)


def test_names_are_the_same_however_the_files_of_labels_and_groups_were_saved(tmp_path: Path) -> None:
    write_texts(tmp_path)
    (tmp_path / "labels.json").write_text(json.dumps(["01", "02"]), encoding="utf-8-sig")
    (tmp_path / "groups.json").write_text(json.dumps({"first": [1], "second": ["2"]}), encoding="utf-16")
    (tmp_path / "train.csv").write_text("Text,Label\nfilm,2\nbook,01\n")
    corpus = train_of(tmp_path, {"partition": "natural", "groups_file": "groups.json"}, train="train.csv")
    assert (corpus.labels.tolist(), corpus.groups) == ([1, 0], ("second", "first"))


def test_an_empty_text_is_refused_as_a_worker_refuses_it(tmp_path: Path) -> None:
    write_texts(tmp_path)
    (tmp_path / "train.csv").write_text("text,label\n ,0\n")
    with pytest.raises(DataError, match=r"train\.csv, line 2: column 'text' is empty"):
        train_of(tmp_path, train="train.csv").texts("text")


def test_an_empty_file_and_unknown_labels_are_rejected(tmp_path: Path) -> None:
    write_texts(tmp_path)
    (tmp_path / "empty.jsonl").write_text("")
    with pytest.raises(ConfigError, match=r"data\.train: .* holds no records"):
        train_of(tmp_path, train="empty.jsonl")
    write_rows(tmp_path / "odd.jsonl", [{"text": "film", "label": "odd"}])
    with pytest.raises(DataError, match="'odd', which is none of the federation's 3 labels"):
        train_of(tmp_path, train="odd.jsonl")
    write_rows(tmp_path / "number.jsonl", [{"text": 7, "label": 0}])
    with pytest.raises(DataError, match="line 1: column 'text' holds 7; a text is expected"):
        train_of(tmp_path, train="number.jsonl").texts("text")


def test_groups_are_a_column(tmp_path: Path) -> None:
    write_texts(tmp_path)
    rows = [{"text": "film", "label": 0, "site": 3}, {"text": "book", "label": 1, "site": "north"}]
    write_rows(tmp_path / "train.jsonl", rows)
    natural = {"partition": "natural", "group_column": "site"}
    assert train_of(tmp_path, natural).groups == ("3", "north")
    assert train_of(tmp_path).groups is None
    assert train_of(tmp_path, {**natural, "group_column": "Site"}).groups == ("3", "north")
    with pytest.raises(DataError, match="column 'town' does not exist"):
        train_of(tmp_path, {**natural, "group_column": "town"})


@pytest.mark.parametrize("partition", ["iid", "dirichlet", "shards"])
def test_groups_are_read_for_every_partition_type(tmp_path: Path, partition: str) -> None:
    write_texts(tmp_path)
    write_rows(tmp_path / "train.jsonl", [{"text": "film", "label": 0, "site": 3}])
    assert train_of(tmp_path, {"partition": partition, "group_column": "site"}).groups == ("3",)
    (tmp_path / "groups.json").write_text(json.dumps({"art": ["good_film"]}))
    assert train_of(tmp_path, {"partition": partition, "groups_file": "groups.json"}).groups == ("art",)


def test_groups_are_a_file_of_labels(tmp_path: Path) -> None:
    write_texts(tmp_path)
    natural = {"partition": "natural", "groups_file": "groups.json"}
    path = tmp_path / "groups.json"
    path.write_text(json.dumps({"art": ["good_film", "bad_book"], "words": ["very"], "nothing": []}))
    words = {"very"}
    assert train_of(tmp_path, natural).groups == tuple("words" if label in words else "art" for _, label in TRAIN)
    path.write_text(json.dumps({"art": ["good_film", "bad_book"]}))
    with pytest.raises(ConfigError, match=r"no group holds the labels \['very'\]"):
        train_of(tmp_path, natural)
    path.write_text(json.dumps({"art": ["very"], "words": ["very"]}))
    with pytest.raises(ConfigError, match="the label 'very' in 'art' and 'words'"):
        train_of(tmp_path, natural)
    path.write_text("[]")
    with pytest.raises(ConfigError, match="no JSON object of group names"):
        train_of(tmp_path, natural)


def test_digits_come_from_the_demo() -> None:
    pytest.importorskip("sklearn")
    data = {"train": "digits", "test": "digits", "labels_file": None}
    train = train_of(Path(), **data, max_train=7)
    test = read_test(DataLocator(experiment_of(data=data).data, Path()), offline=True)
    assert (len(train), len(test)) == (7, len(digits_task().test.labels))
    assert test.labels.tolist() == digits_task().test.labels.tolist()
    assert test.rows[3]["image"] == digits_task().test.images[3].tolist()
    with pytest.raises(ConfigError, match="both or neither"):
        train_of(Path(), **{**data, "test": "test.jsonl"})


REQUESTS = [
    {"text": "play jazz", "intent": "play", "spans": [[5, 9, "STYLE"]]},
    {"text": "rain in Rome", "intent": "weather", "spans": [[8, 12, "CITY"]]},
    {"text": "play Bach", "intent": "play", "spans": [[5, 9, "ARTIST"]]},
]


@pytest.mark.parametrize(
    ("task", "tags"),
    [
        ("token-classification", ("O", "B-ARTIST", "I-ARTIST", "B-CITY", "I-CITY", "B-STYLE", "I-STYLE")),
        ("causal-lm", ()),
    ],
)
def test_records_without_classes_are_divided_by_their_group(tmp_path: Path, task: str, tags: tuple[str, ...]) -> None:
    for name in ("train", "test"):
        write_rows(tmp_path / f"{name}.jsonl", REQUESTS)
    experiment = experiment_of(
        model={"task": task, "class_name_head": False},
        data={"labels_file": None},
        clients={"group_column": "intent"},
    )
    place = DataLocator(experiment.data, tmp_path)
    train = read_train(place, experiment.clients, offline=True, task=task)
    assert (train.labels.tolist(), train.class_names) == ([0, 1, 0], tags)
    assert len(read_test(place, offline=True, task=task)) == len(REQUESTS)


def test_images_can_come_in_a_zip_with_a_folder_for_each_class(tmp_path: Path) -> None:
    with ZipFile(tmp_path / "pictures.zip", "w") as file:
        for name in ("train/cat/1.jpg", "train/dog/1.jpg", "test/dog/2.jpg", "README"):
            file.writestr(name, name)
    labels = {"labels_file": None, "labels": ("cat", "dog")}
    train = train_of(tmp_path, train="pictures.zip", test="pictures.zip", **labels)
    assert [row["image"] for row in train.rows] == [b"train/cat/1.jpg", b"train/dog/1.jpg"]
    assert train.labels.tolist() == [0, 1]
    (tmp_path / "pictures.zip").write_bytes(b"nothing")
    with pytest.raises(ConfigError, match=r"data\.train: .*pictures\.zip cannot be read"):
        train_of(tmp_path, train="pictures.zip", test="pictures.zip", **labels)


@pytest.mark.parametrize(
    ("task", "sections", "message"),
    [
        ("causal-lm", {"data": {}}, "task 'causal-lm' has no classes; leave labels and labels_file out"),
        ("sequence-classification", {"data": {"labels_file": None}}, "give either labels or labels_file"),
        (
            "token-classification",
            {"data": {"labels_file": None}, "clients": {"partition": "natural", "groups_file": "groups.json"}},
            "clients.groups_file puts classes into groups, and task 'token-classification' has none",
        ),
    ],
)
def test_settings_about_classes_go_with_a_task_that_has_them(task: str, sections: Any, message: str) -> None:
    with pytest.raises(ValidationError, match=message):
        experiment_of(model={"task": task, "class_name_head": False}, **sections)


def test_long_responses_are_dropped_before_subsampling(tmp_path: Path) -> None:
    rows = [{"prompt": "?", "response": response} for response in ({"a": "é"}, "x" * 10, *["x" * 11] * 20)]
    for name in ("train.jsonl", "test.jsonl"):
        write_rows(tmp_path / name, rows)

    def read(most: int) -> list[Corpus]:
        data = {"labels_file": None, "max_response_chars": most, "max_train": 2}
        experiment = experiment_of(model={"task": "causal-lm", "class_name_head": False}, data=data)
        place = DataLocator(experiment.data, tmp_path)
        how = {"offline": True, "task": "causal-lm"}
        return [read_train(place, experiment.clients, **how), read_test(place, **how)]

    assert [[row["response"] for row in corpus.rows] for corpus in read(10)] == [[{"a": "é"}, "x" * 10]] * 2
    with pytest.raises(ConfigError, match=r"max_response_chars 9 leaves no record.*train\.jsonl.*has 10 characters"):
        read(9)
    with pytest.raises(ValidationError, match="has no responses"):
        experiment_of(data={"max_response_chars": 10})
