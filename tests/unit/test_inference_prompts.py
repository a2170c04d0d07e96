"""With every chat template and kind of record, inference has the prompt of training and reads the answer back."""

import json
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest
import torch
from chat_families import ASK, ASK_AGAIN, FAMILIES, KINDS, RULE, TELL
from origins import ORIGIN
from published_models import save_export, save_published

import raflora
from raflora.cli.main import main
from raflora.cli.prediction.loading import read_export, with_columns_of
from raflora.common.reports.preprocessing import Preprocessing
from raflora.worker.adapter_files.model_record import write_origin
from raflora.worker.config import DataConfig
from raflora.worker.data.columns.detection import detect_columns
from raflora.worker.prediction.answers import AnswerRecords
from raflora.worker.prediction.rendering import PromptRenderer
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.tasks.language.causal import LanguagePreparation, Limits
from raflora.worker.trainer.tasks.language.replies import AnswerReader
from raflora.worker.trainer.tasks.language.tokens import Tokens

pytestmark = pytest.mark.torch
PAIR = {"prompt": "GIVEN_first", "response": "SAID_first"}
RECORDS = KINDS | {
    "Pair": PAIR,
    "Context": {"instruction": "GIVEN_first", "input": "GIVEN_note", "response": "SAID_first"},
    "Options": PAIR | {"A": "GIVEN_this", "B": "SAID_first"},
    "System and history": PAIR | {"system": "GIVEN_rule", "history": [["GIVEN_earlier", "Yes"]]},
    "Prompt of messages": PAIR | {"prompt": [RULE, ASK]},
    "Reasoning column": PAIR | {"steps": "SAID_why"},
}


@cache
def tokens_of(family):
    return Tokens(FAMILIES[family].tokenizer(), Path("no-weights"))


def trained(family, record):
    """Return the preparation of a site that joins with this record, the last prompt and its answer without the end."""
    row = Row("line 1", Path(), record)
    given = DataConfig(
        chat=not isinstance(record.get("prompt"), list), reasoning_column="steps" if "steps" in record else None
    )
    config = detect_columns("causal-lm", (), [row], config=given).applied_to(given)
    preparation = LanguagePreparation(tokens_of(family), config, Limits(9999, 9999))
    example = preparation.examples([row], is_training=True).examples[-1]
    start = 1 + max(place for place, label in enumerate(example["labels"]) if label == -100)
    return preparation, example["input_ids"][:start], example["input_ids"][start:-1]


@pytest.mark.search
@pytest.mark.parametrize("family", FAMILIES)
def test_an_export_gives_a_record_without_its_answer_the_prompt_of_training(family, tmp_path):
    tokens = tokens_of(family)
    for kind, record in RECORDS.items():
        try:
            preparation, prompt, answer = trained(family, record)
        except DataError:
            assert "tools" in record, "only tool calls may be refused"
            continue
        assert preparation.prompt(Row("", Path(), record)) == prompt, kind
        asked = {
            name: cell[:-1] if name == "messages" else cell
            for name, cell in record.items()
            if name not in ("response", "steps")
        }
        (tmp_path / "new.jsonl").write_text(f"{json.dumps(asked)}\n" * 2)
        write_origin(tmp_path, replace(ORIGIN, task="causal-lm", labels=(), preprocessing=preparation.preprocessing()))
        export = with_columns_of(tmp_path / "new.jsonl", read_export(tmp_path, {}))
        assert AnswerRecords(tokens, export.config, continues_text=False).prompt(Row("", Path(), asked)) == prompt, kind
        read = tokens.read_answer(answer, prompt)
        wanted = record.get("response") or record["messages"][-1]["content"]
        if "steps" in record and not tokens.read_answer.finds_reasoning:
            wanted = f"<think>\nSAID_why\n</think>\n\n{wanted}"
        elif "steps" in record:
            assert read.reasoning == "SAID_why"
        assert read.text == wanted == preparation.response(Row("", Path(), record)).strip(), kind


@pytest.mark.parametrize("family", FAMILIES)
def test_servers_and_ranked_choices_continue_the_text_of_training(family):
    record = {"messages": [RULE, ASK, TELL, ASK_AGAIN, TELL]}
    preparation, prompt, answer = trained(family, record)
    decode = tokens_of(family).tokenizer.decode
    assert PromptRenderer(tokens_of(family), {})(record["messages"][:-1]) == decode(prompt)
    assert decode(preparation.answer_header(Row("", Path(), record))) == decode(answer).partition("SAID")[0].rstrip(" ")


@pytest.mark.parametrize(
    ("family", "prompt", "written", "text", "reasoning"),
    [
        ("gpt-oss", "", "<|channel|>final<|message|>rest", "rest", ""),
        ("gpt-oss", "", "<|channel|>analysis<|message|>cut sho", "", "cut sho"),
        ("gpt-oss", "", " to=functions.labs<|channel|>commentary json<|message|>{}", "functions.labs {}", ""),
        ("Qwen3.6", "<think>\n", "cut sho", "", "cut sho"),
        ("Qwen2.5", "", "<|box_start|>(1,2)", "<|box_start|>(1,2)", ""),
    ],
)
def test_markup_is_no_part_of_an_answer(family, prompt, written, text, reasoning):
    tokenizer = FAMILIES[family].tokenizer()
    tokenizer.add_tokens(["<|box_start|>"], special_tokens=True)
    found = AnswerReader(tokenizer)(tokenizer.encode(written), tokenizer.encode(prompt))
    assert (found.text, found.reasoning) == (text, reasoning)


def test_python_and_a_file_show_the_model_its_options(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    used = Preprocessing(prompt_format="chat", has_options=True)
    save_export(save_published(Path("base"), "llama"), Path("adapter"), preprocessing=used)
    inputs = [
        "Who?",
        "Who?\n\nA. Ada\nB. Bo",
        {"prompt": "Who?", "options": ["Ada", "Bo"]},
        {"prompt": "Who?", "A": "Ada", "B": "Bo"},
    ]
    bare, *others = (each.text for each in raflora.load("adapter", max_new_tokens=6).predict(inputs))
    Path("new.csv").write_text("question,option_a,option_b\nWho?,Ada,Bo\n")
    assert main(["predict", "adapter", "new.csv", "--out", "out.jsonl", "--max-new-tokens", "6"]) == 0
    assert {json.loads(Path("out.jsonl").read_text())["prediction"]} == set(others) != {bare}


def test_a_cut_prompt_and_a_cut_answer_are_marked(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_export(save_published(Path("base"), "llama"), Path("adapter"))
    longest = json.loads(Path("base/config.json").read_text())["max_position_embeddings"]
    Path("new.csv").write_text(f"prompt\nWho?\n{'Who? ' * longest}\n")
    assert main(["predict", "adapter", "new.csv", "--out", "out.jsonl", "--max-new-tokens", "2"]) == 0
    rows = map(json.loads, Path("out.jsonl").read_text().splitlines())
    assert [(row["input_truncated"], row["prediction_truncated"]) for row in rows] == [(False, True), (True, True)]


def test_inference_avoids_the_attention_that_plans_for_each_shape(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_export(save_published(Path("base"), "llama"), Path("adapter"))
    torch.backends.cuda.enable_cudnn_sdp(True)
    raflora.load("adapter", max_new_tokens=1).predict("Who?")
    assert not torch.backends.cuda.cudnn_sdp_enabled()
