"""Folders, patterns and documents: every file is read or counted, and anything else is refused with a next step."""

import gzip
import json
from pathlib import Path

import datasets
import pyarrow
import pytest
from PIL import Image
from tiny_models import LLAMA_ORDER, tiny_llama
from transformers import AutoModelForCausalLM

from raflora.cli.diagnosis.checks import Verdict
from raflora.cli.diagnosis.machine import check_data
from raflora.cli.prediction.loading import read_export
from raflora.cli.results.origin import Origin
from raflora.worker.adapter_files.model_record import write_origin
from raflora.worker.agent.personalization import history
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.loading import load_data, sources_of
from raflora.worker.data.source import Source
from raflora.worker.prediction.records import rows_in
from raflora.worker.readers.rows import DataError
from raflora.worker.readers.source_digest import content_digest
from raflora.worker.site_state.split_rule import read_rule
from raflora.worker.trainer.tasks.language.causal import CausalLanguageModel
from raflora.worker.trainer_protocol import Load

pytestmark = pytest.mark.torch
CARD = """---
configs:
- {config_name: en, default: true, data_files: [{split: train, path: "en/a*"}, {split: later, path: [en/b.jsonl]}]}
- {config_name: de, data_dir: de}
---
"""


def write(folder, *names, **contents):
    """Write a part whose one record holds its name for each name, and files with the given contents."""
    for name, content in ({name: json.dumps({"text": name}) + "\n" for name in names} | contents).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return str(folder)


def zstd(text):
    return pyarrow.compress(text.encode(), "zstd", asbytes=True)


def texts(source):
    return [row["text"] for row in source.rows(["text"])]


@pytest.mark.parametrize(
    ("split", "read", "others"),
    [
        ("train", "blood-test.jsonl part-0.jsonl sub/part-1.jsonl", ""),
        ("train", "test-results-1.jsonl test-results-2.jsonl", ""),
        ("train", "cardio.jsonl strength-training.jsonl", ""),
        ("train", "chats_training.jsonl", "gold_test.jsonl extra.jsonl"),
        ("train", "sft_train.jsonl", "unlabeled.jsonl"),
        ("train", "cardio/0.jsonl strength-training/0.jsonl", "test.jsonl"),
        ("train", "bus.jsonl training-notes.jsonl", ""),
        ("train", "training_data.jsonl", "holdout.jsonl"),
        ("train", "notes_training.jsonl", "notes_holdout.jsonl extra.jsonl"),
        ("train", "part-0.jsonl", "test.jsonl validation/0.jsonl"),
        ("train", "my_train.json", "val.json my_test.json extra.json"),
        ("validation", "validation/test_1.jsonl", "train/1.jsonl"),
        ("train+validation", "train.jsonl val.jsonl", "test.jsonl"),
        ("later", "data/later-00000-of-00001.jsonl", "data/train-00000-of-00001.jsonl"),
        ("later", "later/0.jsonl", "train/0.jsonl"),
        ("test", "a.jsonl b.jsonl", ""),
        ("train", "A.JSONL a[1].jsonl", ".ipynb_checkpoints/a.jsonl ._a.jsonl _SUCCESS _temporary/a.jsonl README.md"),
    ],
)
def test_every_file_is_read_or_counted(tmp_path, split, read, others):
    source = Source(write(tmp_path / ".test [1]", *read.split(), *others.split()), split=split)
    assert texts(source) == read.split()
    assert sum(int(note.split()[0]) for note in source.notes) == len(others.split())


def test_the_worker_doctor_and_predict_read_parts_of_any_format(tmp_path):
    parts = {
        "a.jsonl.gz": gzip.compress(b'{"text": "a", "extra": 1}'),
        "b.jsonl.zst": zstd('{"text": "b"}\n' * 2000) * 2,
        "c.csv.zst": zstd("id;Text\n1;c\n"),
        "empty.jsonl": "",
        "header.csv": "id,text\n",
        "stats.json": '{"rows": 4003}',
    }
    source = Source(write(tmp_path, **parts))
    datasets.Dataset.from_dict({"text": ["d"]}).to_parquet(tmp_path / "d.parquet")
    assert texts(source) == ["a", *"b" * 4000, "c", "d"]
    assert [note.split()[-1] for note in source.notes] == ["empty.jsonl", "stats.json", "header.csv"]
    assert [row["text"] for row in rows_in(tmp_path, DataConfig(), has_images=False)] == texts(source)
    assert {check.verdict for check in check_data(DataConfig(train=source.name))} == {Verdict.OK, Verdict.WARNING}


def test_a_pattern_has_no_splits_and_its_digest_follows_its_files(tmp_path):
    pattern = write(tmp_path / "[x]", "a/test.jsonl", "train.jsonl", "other.json") + "/**/*.jsonl"
    assert texts(Source(pattern)) == ["a/test.jsonl", "train.jsonl"]
    before = content_digest(pattern)
    write(tmp_path / "[x]", "new.jsonl")
    assert before not in ("", content_digest(pattern))


def test_a_dataset_card_selects_the_files(tmp_path):
    folder = write(tmp_path, "en/a.jsonl", "en/b.jsonl", "de/train.jsonl", "de/test.jsonl", **{"README.md": CARD})
    assert texts(Source(folder)) == ["en/a.jsonl"]
    assert texts(Source(folder, split="later")) == ["en/b.jsonl"]
    assert texts(Source(folder, "de")) == ["de/train.jsonl"]
    with pytest.raises(DataError, match=r"subsets in its README.md: en, de"):
        texts(Source(folder, "fr"))


def test_a_saved_dataset_is_read_without_its_cached_results(tmp_path):
    turns = [{"role": "user", "content": "a"}, {"role": "assistant", "weight": 0}]
    features = datasets.Features(text=datasets.ClassLabel(names=["a", "b"]), turns=datasets.List(datasets.Json()))
    saved = datasets.Dataset.from_dict({"text": [1, 0], "turns": [turns] * 2}, features)
    datasets.DatasetDict(train=saved, test=saved.select([1])).save_to_disk(tmp_path, num_shards={"train": 2})
    write(tmp_path, "train/cache-1.arrow")
    assert texts(Source(str(tmp_path))) == texts(Source(str(tmp_path / "train"))) == ["b", "a"]
    assert [row["turns"] for row in Source(str(tmp_path), split="test").rows()] == [turns]
    (tmp_path / "train/data-00001-of-00002.arrow").unlink()
    with pytest.raises(DataError, match=r"00002.arrow: cannot be read"):
        texts(Source(str(tmp_path)))


@pytest.mark.parametrize("names", [("a.png", "b.png"), ("a.png", "train.png", "test tubes.png")])
def test_images_with_an_index_are_all_read_and_leave_no_copy(tmp_path, monkeypatch, names):
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    folder = write(tmp_path / "set", **{"metadata.jsonl": "\n".join(json.dumps({"file_name": n}) for n in names)})
    for name in names:
        Image.new("L", (4, 4)).save(Path(folder, name))
    assert [Path(row["image"]["path"]).name for row in Source(folder).rows()] == list(names)
    assert not list(tmp_path.glob("cache/**/*.arrow"))


@pytest.mark.parametrize(
    ("files", "told"),
    [
        ({}, "the folder is empty"),
        ({"a.pdf": "%PDF-", "b.docx": "PK"}, "2 file.*a.pdf, b.docx.*convert"),
        ({"test.jsonl": "{}"}, "no split 'train', only test; select"),
        ({"a.jsonl": "{}", "b.jsonl": '{}\n{"a'}, "b.jsonl, line 2: not JSON"),
        ({"a.jsonl.zst": zstd("{}\n" * 99)[:-3]}, "a.jsonl.zst: cannot be decompressed.*copy it again"),
        ({"a.arrow": "no table"}, "a.arrow: "),
        ({"a.parquet": "version https://git-lfs"}, "git lfs pull"),
        ({"a.parquet": "x", "_delta_log/0.json": "{}"}, "deleted rows"),
        ({"README.md": CARD}, "no file matches"),
        ({"state.json": '{"_data_files": []}', "dataset_info.json": "{}"}, "is expected"),
        ({"a.txt": "a letter"}, "documents, which have no labels"),
    ],
)
def test_anything_else_is_refused(tmp_path, files, told):
    with pytest.raises(DataError, match=told):
        list(Source(write(tmp_path, **files), task="sequence-classification").rows())


def test_all_of_a_document_is_trained_on_one_side_and_counts_once(tmp_path):
    documents = {f"{n}/training.md": f"# Case {n}\n\n" + "Ada has 3 apples. " * (n + 1) for n in range(20)}
    folder = write(tmp_path / "docs", **documents, **{"blank.txt": "\n", "figures/a.png": "x"})
    config = DataConfig(train=folder, max_length=16, holdout=0.3)
    model = tiny_llama(tmp_path / "model")
    preparation = CausalLanguageModel().prepare(model, AutoModelForCausalLM.from_pretrained(model), (), config)
    data = load_data(config, preparation, seed=0, offline=True, task="causal-lm", is_independent=True)
    assert (sum(data.count_units(per_person=True)), data.summary.num_truncated) == (20, 0)
    trained = []
    for examples, units in ((data.train, data.train_units), (data.test, data.test_units)):
        assert max(len(example["input_ids"]) for example in examples) == 16
        for own in units.of(len(examples), per_person=True):
            ids = [examples[own[0]]["input_ids"][0], *(t for n in own for t in examples[n]["labels"] if t >= 0)]
            trained.append(preparation.tokenizer.decode(ids, skip_special_tokens=True))
    assert sorted(trained) == sorted(documents.values())


def test_a_site_of_an_earlier_release_still_reads_text_files_by_line(tmp_path):
    config = DataConfig(train=write(tmp_path / "docs", **{"a.txt": "one\r\ntwo\r\n"}))
    assert texts(sources_of(config, rule=read_rule(tmp_path))[0]) == ["one\ntwo\n"]
    (tmp_path / "split.json").write_text('{"method": "stable"}')
    assert texts(sources_of(config, rule=read_rule(tmp_path))[0]) == ["one", "two"]
    assert "one record per line" in next(check_data(config, tmp_path)).found
    load = Load(WorkerConfig(model=ModelConfig(path="m"), data=config).model_dump_json(), LLAMA_ORDER)
    history.begin(tmp_path, history.Federation(load, "", "float32", 4))
    (tmp_path / "adapter").mkdir()
    write_origin(tmp_path / "adapter", Origin("f", "m", "", "causal-lm", (), (), (), "", "", "", 1, 1, 4, 4, ""))
    predicted = rows_in(tmp_path / "docs", read_export(tmp_path / "adapter", {}).config, has_images=False)
    assert [row["text"] for row in predicted] == ["one", "two"]


@pytest.mark.parametrize(
    ("content", "records"),
    [("a\r\nb\r\n \r\n\r\nc", ["a\nb", "c"]), ("\na\nb\n\n", ["a", "b"]), ("a\n\n" + "b\n" * 150, ["a", *"b" * 150])],
)
def test_a_single_text_is_read_by_paragraph_or_else_by_line(tmp_path, content, records):
    file = write(tmp_path, **{"corpus.txt": content}) + "/corpus.txt"
    assert texts(Source(file, task="causal-lm")) == records
    assert [check.verdict for check in check_data(DataConfig(train=file))] == [Verdict.OK]


@pytest.mark.parametrize(("task", "told"), [("causal-lm", "looks like a table"), ("regression", "only causal-lm")])
def test_a_table_is_not_read_as_a_text(tmp_path, task, told):
    with pytest.raises(DataError, match=told):
        texts(Source(write(tmp_path, **{"a.txt": "id\ttext\n1\tcough\n"}) + "/a.txt", task=task))


def test_an_older_site_gains_no_part(tmp_path):
    parts = {"chats_training.csv": "text\na\n", "extra.csv": "text\nb\n"}
    config = DataConfig(train=write(tmp_path / "parts", **parts))
    assert texts(sources_of(config, rule=read_rule(tmp_path))[0]) == ["a", "b"]
    (tmp_path / "split.json").write_text('{"reads_documents": true}')
    assert texts(sources_of(config, rule=read_rule(tmp_path))[0]) == ["a"]


def test_a_markdown_fence_is_no_record(tmp_path):
    folder = write(tmp_path, **{"a.csv": "```csv\ntext,label\ncough,lung\n```\n"})
    assert [row["text"] for row in Source(f"{folder}/a.csv").rows(["text", "label"])] == ["cough"]
