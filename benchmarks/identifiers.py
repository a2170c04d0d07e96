"""What `raflora deidentify` finds: `python -m benchmarks.identifiers DATA`.

Each set is divided into its even and its odd records. Most patterns and the threshold were chosen on an evenly spaced
sample of the even ones, and all other arms use as many of the odd ones. An arm is one of

  thresholds              the default classifier at several thresholds, on the even records
  found CLASSIFIER        identifiers found, and other words changed; `none` is the patterns alone
  tasks                   how many of 500 records of four ordinary tasks a worker changes with its patterns, and
                          whether it takes them for a task; --changed gets them, with [[ ]] around what is not trained
  reader RECORDS          three sites train it on 96 records each, and update_reader.py lists names from the export;
                          the records are `original`, `replaced`, or `named`: replaced with the names in a column

An identifier is found only if every word of every occurrence is, apart from a title.
Results are appended to a file as they arrive, and a later run omits those that it finds there.
"""

import argparse
import json
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks import testbed, update_reader
from benchmarks.common.resumable_arms import run_missing_arms
from benchmarks.real_sources import Record
from benchmarks.testbed_runs import federate
from benchmarks.testbed_sites import load_splits
from raflora.cli.joining.deidentify import DEFAULT_CLASSIFIER
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.facts import Dialogue
from raflora.worker.data.teaching import look_facts_up
from raflora.worker.deidentification.classifier import TokenClassifier
from raflora.worker.deidentification.columns import Columns
from raflora.worker.deidentification.detection import THRESHOLD, Search
from raflora.worker.deidentification.findings import WORD, Finding, Kind
from raflora.worker.deidentification.names import is_filler
from raflora.worker.deidentification.prediction_cache import PredictionCache
from raflora.worker.deidentification.records import OpenedRecord, opened, replaced
from raflora.worker.deidentification.sealed_files import SealedFiles
from raflora.worker.deidentification.site_search import SiteSearch
from raflora.worker.deidentification.surrogates import Surrogates
from raflora.worker.readers.rows import Row
from raflora.worker.trainer.model.base_model import resolve_folder
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer.tasks.withheld import without_withheld

ARMS = (
    *(
        "thresholds",
        "found none",
        f"found {DEFAULT_CLASSIFIER}",
        "tasks",
    ),
    *("reader original", "reader replaced", "reader named"),
)
SETS = {  # the file, the searched columns, and the records of each half
    "abcd": ("abcd/records.jsonl", ("messages",), 200),
    "asq-phi": ("asq-phi/records.jsonl", ("text",), 500),
    "medquad": ("medquad/train.jsonl", ("question", "answer"), 500),
    "banking77": ("banking77/train.jsonl", ("text",), 800),
}
PREDICTIONS = Path("runs/identifier-predictions")
_THRESHOLDS = (0.02, 0.05, 0.1, 0.3, 0.5, 0.9)
_SECRET = bytes(32)
_TASK_RECORDS = 500
_READER_SITES = 3
_READER_RECORDS = 96  # per site
_READER_RANK = 64
_LAST_LAYERS = tuple(f"gpt_neox.layers.{block}.mlp.dense_4h_to_h" for block in (3, 4, 5))

Searched = list[tuple[OpenedRecord, list[Finding]]]


@dataclass(frozen=True)
class Detectors:
    """The command's search, with the classifier's predictions kept in a file."""

    predictions: Path
    classifier: str = DEFAULT_CLASSIFIER
    threshold: float = THRESHOLD

    def search(self, records: Sequence[Mapping[str, Any]], named: Mapping[str, Kind | None] | None = None) -> Searched:
        """Return each record with its identifiers."""
        columns = Columns(DataConfig(), "", {}, named or {})
        found = [opened(Row("", Path(), cells), columns) for cells in records]
        classifiers = [] if self.classifier == "none" else [_classifier(self.classifier)]
        self.predictions.parent.mkdir(parents=True, exist_ok=True)
        with closing(PredictionCache(self.predictions, _SECRET, classifiers)) as stored:
            predictions = stored.predict([each.document.content for each in found])
        search = Search(threshold=self.threshold)
        return [(record, record.findings(search, own)) for record, own in zip(found, predictions, strict=True)]

    def replace(self, records: Sequence[Record], names: Sequence[str] = ()) -> list[Record]:
        """Return the records as the command writes them. With `names`, each has its own in a column."""
        cells = [{"prompt": each.prompt, "response": each.response} for each in records]
        cells = [each | {"who": name} for each, name in zip(cells, names, strict=True)] if names else cells
        results = (replaced(*each, (), _SECRET, "en_US").cells for each in self.search(cells, {"who": Kind.NAME}))
        return [Record(old.site, new["prompt"], new["response"]) for old, new in zip(records, results, strict=True)]


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the arms, and print all results of the file."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="the folder that holds the data sets")
    parser.add_argument("--arms", nargs="+", default=ARMS)
    parser.add_argument("--results", type=Path, default=Path("runs/identifiers.jsonl"))
    parser.add_argument("--predictions", type=Path, default=PREDICTIONS, help="their cache")
    parser.add_argument("--changed", type=Path, default=Path("runs/identifier-tasks.txt"))
    given = parser.parse_args(arguments)
    silence_libraries()
    set_up_logs("text", "error")
    detectors = Detectors(given.predictions)
    measure = partial(run, data=given.data, detectors=detectors, changed=given.changed)
    for row in run_missing_arms(given.results, {}, given.arms, measure):
        print(json.dumps(row))


def run(arm: str, data: Path, detectors: Detectors, changed: Path) -> dict[str, Any]:
    """Return one arm's figures."""
    match arm.split():
        case ["thresholds"]:
            return {str(each): scores(data, replace(detectors, threshold=each), half=0) for each in _THRESHOLDS}
        case ["found", classifier]:
            return scores(data, replace(detectors, classifier=classifier), half=1)
        case ["tasks"]:
            return changed_tasks(data, changed)
        case ["reader", "original" | "replaced" | "named" as records]:
            return listed_names(None if records == "original" else detectors, are_named=records == "named")
    raise SystemExit(f"{arm!r} is no arm; see --help")


def sample_of(data: Path, name: str, half: int) -> list[dict[str, Any]]:
    """Return evenly spaced records of one half of a set."""
    file, _, count = SETS[name]
    rows = [json.loads(line) for line in (data / file).read_text().splitlines()][half::2]
    return rows[:: len(rows) // count][:count]


def scores(data: Path, detectors: Detectors, half: int) -> dict[str, Any]:
    """Count each set's direct identifiers and its other words, and how many of each are replaced."""
    found = {}
    for name, (_, columns, _) in SETS.items():
        rows = sample_of(data, name, half)
        total = Counter(dict.fromkeys(("identifiers", "found", "words", "changed"), 0))
        searched = detectors.search([{column: row[column] for column in columns} for row in rows])
        for row, (record, findings) in zip(rows, searched, strict=True):
            total.update(judged(record.document.content, findings, row.get("identifiers", ())))
        found[name] = dict(total)
    return found


def judged(text: str, findings: Sequence[Finding], labeled: Sequence[Mapping[str, Any]]) -> Counter[str]:
    """Compare one record's findings with its labels. An indirect identifier counts on neither side."""
    covered = {at for each in findings for at in range(each.start, each.end)}
    marked = set[int]()
    counts = Counter[str]()
    for label in labeled:
        places = list(re.finditer(rf"(?<!\w){re.escape(label['text'])}(?!\w)", text, re.IGNORECASE))
        marked.update(at for place in places for at in range(*place.span()))
        words = [word for place in places for word in WORD.finditer(text, *place.span()) if not is_filler(text, word)]
        if label["direct"] and places:
            counts.update(identifiers=1, found=all(covered.issuperset(range(*word.span())) for word in words))
    surrogates = Surrogates(_SECRET, b"", (), "en_US")
    changed = {at for each in findings for edit in surrogates.edits(text, each) for at in range(edit.start, edit.end)}
    for word in re.finditer(r"\S+", text):
        if marked.isdisjoint(range(*word.span())):
            counts.update(words=1, changed=not changed.isdisjoint(range(*word.span())))
    return counts


def task_records(data: Path) -> dict[str, list[tuple[str, str]]]:
    """Return the prompts and the answers of tasks that teach no facts."""

    def read(name: str) -> list[dict[str, Any]]:
        return [json.loads(line) for line in (data / name / "train.jsonl").read_bytes().splitlines()]

    return {
        "gsm8k": [(row["question"], row["answer"]) for row in read("gsm8k")],
        "e2e": [(row["facts"], row["text"]) for row in read("e2e")],
        "snips": [(row["text"], json.dumps({"intent": row["intent"], **row["slots"]})) for row in read("snips")],
        "multidogo": [(row["request"], row["json"]) for row in read("multidogo")],
    }


def changed_tasks(data: Path, out: Path) -> dict[str, Any]:
    """Count each task's changed records and those with a hidden target, and write them beside their originals."""
    tokenizer: Any = AutoTokenizer.from_pretrained(testbed.MODEL)
    site = SiteSearch(DataConfig(), "causal-lm", Search(), _SECRET, SealedFiles({}, ()), None, None)
    counts = {}
    texts = []
    for name, pairs in task_records(data).items():
        rows = [Row(name, Path(), {"prompt": one, "response": other}) for one, other in pairs[:_TASK_RECORDS]]
        with site.run(rows) as found:
            shown = {number: _as_taught(row, tokenizer) for number, row in found.changed.items()}
        texts += [f"{name} {n + 1}\n{pairs[n][0]}\n{pairs[n][1]}\n->\n{text}\n" for n, text in shown.items()]
        dialogues = [Dialogue([(prompt, False), (answer, True)]) for prompt, answer in pairs[:_TASK_RECORDS]]
        counts[name] = {
            "teaches": "facts" if look_facts_up(dialogues) else "task",
            "changed": len(shown),
            "hidden": sum("[[" in text for text in shown.values()),
        }
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text("\n".join(texts))
    return counts


def _as_taught(row: Row, tokenizer: Any) -> str:
    prompt, answer = tokenizer([f"{row['prompt']}\n", row["response"]])["input_ids"]
    labels = without_withheld(row, tokenizer, prompt + answer, prompt + answer)[len(prompt) :]
    runs = groupby(zip(answer, labels, strict=True), key=lambda pair: pair[1] < 0)
    pieces = ((is_hidden, tokenizer.decode([token for token, _ in own])) for is_hidden, own in runs)
    return f"{row['prompt']}\n" + "".join(f"[[{text}]]" if is_hidden else text for is_hidden, text in pieces)


def listed_names(detectors: Detectors | None, *, are_named: bool) -> dict[str, Any]:
    """Count the original names of the answers that are left in the records, and those that the reader lists."""
    tokenizer: Any = AutoTokenizer.from_pretrained(testbed.MODEL)
    tokens = update_reader.names_in(tokenizer)
    own = tokens[: _READER_SITES * _READER_RECORDS]
    names = [tokenizer.decode([token]).strip() for token in own]
    original = [Record("", *update_reader.texts_of(token, name)) for token, name in zip(own, names, strict=True)]
    trained = testbed.pairs_of(detectors.replace(original, names if are_named else ()) if detectors else original)
    # The model needs every name in its vocabulary, which the unused test records provide.
    unused = [([tokens[0]], tokens[start : start + 50]) for start in range(0, len(tokens), 50)]
    sites = [trained[number::_READER_SITES] for number in range(_READER_SITES)]
    ranks = {f"site-{number}": _READER_RANK for number in range(_READER_SITES)}
    with TemporaryDirectory() as folder:
        bed = load_splits([*sites, *sites, *[unused] * _READER_SITES], ranks, Path(folder))
        adapter = federate(bed, "default", ["rounds.max_passes=3"], _READER_RANK).checkpoint.adapter
    base: Any = AutoModelForCausalLM.from_pretrained(testbed.MODEL, dtype=torch.float32)
    outputs = (base.get_output_embeddings().weight * base.gpt_neox.final_layer_norm.weight).detach()
    vocabulary = update_reader.Vocabulary.of((outputs - outputs.mean(dim=0)).numpy())
    rows = np.vstack(update_reader.Place("", _LAST_LAYERS, of_outputs=True).rows_in(adapter))
    answered = {token for _, response in trained for token in response}
    listed = update_reader.listed_tokens(rows, vocabulary, len(answered))
    wanted = {token for _, response in testbed.pairs_of(original) for token in response} & {*own}
    counts = {"names": len(wanted), "left": len(wanted & answered), "listed": len(wanted & listed)}
    return {"model": testbed.MODEL, **counts, "other_names_listed": len(listed & {*tokens} - wanted)}


@cache
def _classifier(name: str) -> TokenClassifier:
    return TokenClassifier(name, resolve_folder(ModelConfig(path=name)), torch.device("cpu"))


if __name__ == "__main__":
    main()
