"""examples/prepare_datasets.py converts tiny clones to the layout that the experiments read, and rejects bad input."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pytest

from examples import prepare_datasets

SNIPS = "2017-06-custom-intent-engines/PlayMusic"
REQUEST = [
    {"text": "Play"},
    {"text": " Björk ", "entity": "artist"},
    {"text": "and "},
    {"text": "Sia", "entity": "artist"},
]
ANSWER = "<QAPair><Question>What is {0} ?</Question><Answer>{0} is a condition of the skin, too. So.</Answer></QAPair>"
SENTENCE = "The\tO\n{0}\tB-Protein\nkinase\tI-Protein\nbinds\tO\nzinc\tB-Chemical\n\nToo\tO\nshort\tO\n"
CLONES: dict[str, dict[str, str]] = {
    "reviews": {
        f"raw_data/{domain}/review_{label}": "".join(f"a {label} review in {domain} {n}\n" for n in (*range(121), 0))
        for domain in prepare_datasets.REVIEW_DOMAINS
        for label in ("negative", "positive")
    },
    "genes": {
        f"data/{corpus}-IOB/{split}.tsv": SENTENCE.format("shared") + "\n" + SENTENCE.format(split + corpus)
        for corpus in prepare_datasets.GENE_CORPORA
        for split in ("train", "test")
    },
    "medquad": {f"8_NHLBI_QA_XML/{n}.xml": f"<Document>{2 * ANSWER.format(n)}</Document>" for n in range(7)},
    "e2e": {
        "trainset.csv": 'mr,ref\n"name[Aromi], food[Fast food]","Aromi  is quick."\nname[Zizzi],Zizzi costs £20.\n',
        "testset_w_refs.csv": "mr,ref\nname[Cotto],Cotto is here.\nname[Cotto],Here is Cotto.\n",
    },
    "multidogo": {
        f"data/paper_splits/splits_annotated_at_turn_level/airline/{split}.tsv": (
            f"utterance\tslot-labels\tintent\nhi\tO\tgreet\nada\tname\ttell\nto {city}\tO city city\tbook<div>ask\n"
        )
        for split, city in (("train", "new york"), ("test", "abu dhabi"))
    },
    "pacs": {f"PACS/{domain}/dog/{n}.jpg": f"{domain} {n}" for domain in ("photo", "sketch") for n in range(61)},
    "banking77": {
        "banking_data/train.csv": 'text,category\n"Where is\n my  card?",card\n"I paid £5, twice",Refund\n',
        "banking_data/test.csv": "text,category\nNo card yet,card\n",
    },
    "clinc150": {
        "data/data_full.json": json.dumps(
            {
                "train": [["wake me", "timer"], ["my balance", "balance"]],
                "val": [["how much", "balance"]],
                "test": [["ten minutes", "timer"]],
                "oos_train": [["who won", "oos"]],
            }
        ),
        "data/domains.json": '{"banking": ["balance"], "utility": ["timer"]}',
    },
    "snips": {
        f"{SNIPS}/train_PlayMusic_full.json": json.dumps(
            {"PlayMusic": [{"data": [{"text": str(number)}]} for number in range(10)]}
        ),
        f"{SNIPS}/train_PlayMusic.json": "the small training file is not read",
        f"{SNIPS}/validate_PlayMusic.json": json.dumps({"PlayMusic": [{"data": REQUEST}]}),
    },
    "cifar10": {
        f"{split}/{name}/{number:04}.jpg": f"{split} {name} {number}"
        for split in ("train", "test")
        for name in ("cat", "dog")
        for number in range(6)
    },
}


def prepare(folder: Path, dataset: str, *options: str, changed: Mapping[str, str | bytes | None] | None = None) -> int:
    """Write the dataset's tiny clone with the changed files (None leaves a file out) and convert it to `data`."""
    for name, content in {**CLONES[dataset], **(changed or {})}.items():
        path = folder / "clone" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if content is not None:
            path.write_bytes(content.encode() if isinstance(content, str) else content)
    return prepare_datasets.main([dataset, str(folder / "clone"), "--out", str(folder / "data"), *options])


def records_in(path: Path) -> list[Any]:
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def images_in(folder: Path) -> dict[str, str]:
    with ZipFile(folder / "data/cifar10/images.zip") as archive:
        return {name: archive.read(name).decode() for name in archive.namelist()}


def test_banking77_gets_labels_in_ascii_order_and_normalized_whitespace(tmp_path: Path) -> None:
    assert prepare(tmp_path, "banking77") == 0
    out = tmp_path / "data/banking77"
    assert json.loads((out / "labels.json").read_bytes()) == ["Refund", "card"]
    assert records_in(out / "train.jsonl") == [
        {"text": "Where is my card?", "label": 1},
        {"text": "I paid £5, twice", "label": 0},
    ]
    assert records_in(out / "test.jsonl") == [{"text": "No card yet", "label": 1}]


def test_clinc150_keeps_its_domains_and_drops_out_of_scope_queries(tmp_path: Path) -> None:
    assert prepare(tmp_path, "clinc150") == 0
    out = tmp_path / "data/clinc150"
    assert json.loads((out / "labels.json").read_bytes()) == ["balance", "timer"]
    assert json.loads((out / "domains.json").read_bytes()) == {"banking": ["balance"], "utility": ["timer"]}
    labels = [[record["label"] for record in records_in(out / f"{split}.jsonl")] for split in ("train", "val", "test")]
    assert labels == [[1, 0], [0], [1]]


def test_e2e_has_the_food_as_its_site_and_keeps_every_reference(tmp_path: Path) -> None:
    assert prepare(tmp_path, "e2e") == 0
    train = {(record["site"], record["text"]) for record in records_in(tmp_path / "data/e2e/train.jsonl")}
    assert train == {("Fast food", "Aromi is quick."), ("unknown", "Zizzi costs £20.")}
    assert [record["facts"] for record in records_in(tmp_path / "data/e2e/test.jsonl")] == ["name[Cotto]"] * 2


def test_multidogo_has_no_names_and_no_test_request_that_is_trained_on(tmp_path: Path) -> None:
    assert prepare(tmp_path, "multidogo") == 0
    assert len(records_in(tmp_path / "data/multidogo/train.jsonl")) == 2
    assert records_in(tmp_path / "data/multidogo/test.jsonl") == [
        {"request": "airline: to abu dhabi", "json": '{"intent": "book+ask", "city": "abu dhabi"}', "site": "airline"}
    ]


def test_snips_offsets_exclude_whitespace_and_a_repeated_slot_keeps_its_first_value(tmp_path: Path) -> None:
    assert prepare(tmp_path, "snips") == 0
    assert records_in(tmp_path / "data/snips/test.jsonl") == [
        {
            "text": "Play Björk and Sia",
            "intent": "PlayMusic",
            "slots": {"artist": "Björk"},
            "entities": [{"start": 5, "end": 10, "label": "artist"}, {"start": 15, "end": 18, "label": "artist"}],
        }
    ]


def test_snips_is_shuffled_with_a_fixed_seed(tmp_path: Path) -> None:
    assert prepare(tmp_path, "snips") == 0
    assert "".join(record["text"] for record in records_in(tmp_path / "data/snips/train.jsonl")) == "7815342096"


def test_snips_tolerates_invalid_utf8(tmp_path: Path) -> None:
    invalid = b'{"PlayMusic": [{"data": [{"text": "a\xffb"}]}]}'
    assert prepare(tmp_path, "snips", changed={f"{SNIPS}/validate_PlayMusic.json": invalid}) == 0
    assert records_in(tmp_path / "data/snips/test.jsonl")[0]["text"] == "a\ufffdb"


@pytest.mark.parametrize(
    ("dataset", "key", "sizes", "sites"),
    [
        ("reviews", "text", (10, 1200), 5),
        ("genes", "text", (9, 10), 9),
        ("medquad", "document", (10, 4), 1),
        ("pacs", "image", (120, 2), 2),
    ],
)
def test_real_sources_keep_their_site_and_share_nothing_between_the_splits(tmp_path, dataset, key, sizes, sites):
    assert prepare(tmp_path, dataset) == 0
    train, test = (records_in(tmp_path / "data" / dataset / f"{split}.jsonl") for split in ("train", "test"))
    assert (len(train), len(test), len({record["site"] for record in train})) == (*sizes, sites)
    assert not {record[key] for record in train} & {record[key] for record in test}
    if dataset == "genes":
        (entity,) = train[0]["entities"]
        assert train[0]["text"][entity["start"] : entity["end"]] == f"train{train[0]['site']} kinase"


def test_cifar10_keeps_a_fixed_sample_of_each_class_or_all_images(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prepare_datasets, "CIFAR_IMAGES_PER_CLASS", {"train": 2, "test": 1})
    assert prepare(tmp_path, "cifar10") == 0
    sample = images_in(tmp_path)
    assert [name.rpartition("/")[0] for name in sample] == [
        *["train/cat"] * 2,
        *["train/dog"] * 2,
        "test/cat",
        "test/dog",
    ]
    assert prepare(tmp_path, "cifar10") == 0
    assert images_in(tmp_path) == sample
    assert prepare(tmp_path, "cifar10", "--all") == 0
    assert images_in(tmp_path) == CLONES["cifar10"]


@pytest.mark.parametrize("dataset", prepare_datasets.DATASETS)
def test_the_output_credits_the_authors(tmp_path: Path, dataset: str) -> None:
    assert prepare(tmp_path, dataset) == 0
    source = prepare_datasets.DATASETS[dataset]
    credit = (tmp_path / "data" / dataset / "README.md").read_text()
    assert all(fact in credit for fact in (source.authors, source.repository, source.license))


@pytest.mark.parametrize(
    ("dataset", "file", "content", "message"),
    [
        ("banking77", "banking_data/test.csv", None, "test.csv does not exist"),
        ("banking77", "banking_data/test.csv", "text,label\na,card\n", "test.csv has no field 'category'"),
        ("banking77", "banking_data/test.csv", "text,category\na\n", "test.csv is not in the expected format"),
        ("banking77", "banking_data/test.csv", "text,category\na,loan\n", "that the train split lacks: loan"),
        ("banking77", "banking_data/test.csv", "text,category\n", "the test split has no records"),
        ("clinc150", "data/data_full.json", '{"train": [', "data_full.json is not in the expected format"),
        ("clinc150", "data/domains.json", "[]", "domains.json is not in the expected format"),
        ("snips", f"{SNIPS}/validate_PlayMusic.json", None, "no file matches"),
        ("snips", f"{SNIPS}/validate_PlayMusic.json", "{}", "validate_PlayMusic.json has no field 'PlayMusic'"),
    ],
)
def test_bad_input_is_reported_and_nothing_is_written(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], *, dataset: str, file: str, content: str | None, message: str
) -> None:
    assert prepare(tmp_path, dataset, changed={file: content}) == 1
    error = capsys.readouterr().err
    assert message in error
    assert prepare_datasets.DATASETS[dataset].repository in error
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(("clone", "message"), [("absent", "absent is not a folder"), (".", "no file matches")])
def test_a_wrong_folder_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], clone: str, message: str
) -> None:
    assert prepare_datasets.main(["cifar10", str(tmp_path / clone), "--out", str(tmp_path / "data")]) == 1
    assert message in capsys.readouterr().err


def test_an_output_folder_that_cannot_be_created_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "data").touch()
    assert prepare(tmp_path, "banking77") == 1
    assert str(tmp_path / "data") in capsys.readouterr().err
