"""Tokenizing records from chat exports, services and datasets with a real tokenizer: which tokens get labels."""

import json
from pathlib import Path
from typing import Any

import pytest
from tiny_models import BOS, CHAT_TEMPLATE, EOS, FOREIGN_END, FOREIGN_TEMPLATE, save_bpe
from transformers import AutoTokenizer
from trl.chat_template_utils import qwen3_chat_template

from raflora.worker.config import DataConfig
from raflora.worker.data.records.conversations import format_of, read_record
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.tasks.language.tokens import Tokens

pytestmark = pytest.mark.torch

ASK, WRONG, DOUBT, TELL = CHAT = [
    {"role": "user", "content": "2 + 3?"},
    {"role": "assistant", "content": "six"},
    {"role": "user", "content": "Is it?"},
    {"role": "assistant", "content": "five"},
]
CALL = {"role": "assistant", "content": None, "tool_calls": [{"function": {"name": "add", "arguments": '{"to": 2}'}}]}
TOOL = {"type": "function", "function": {"name": "add", "parameters": {"type": "object"}}}
MARKED = CHAT_TEMPLATE.replace(
    "{{ message['content'] }}{{ eos_token }}",
    "{% generation %}{{ message['content'] }}{{ eos_token }}{% endgeneration %}",
)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("bpe")
    save_bpe(path)
    return path


def tokens(folder: Path, template: str = CHAT_TEMPLATE) -> Tokens:
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokenizer.chat_template = template
    return Tokens(tokenizer, folder)


def beginning_by_itself(folder: Path) -> Tokens:
    """Return `Tokens` with a tokenizer that prepends <s> to every text, as Llama's does."""
    made = tokens(folder)
    made.tokenizer.add_bos_token = True
    assert made.tokenizer("five")["input_ids"][0] == made.tokenizer.bos_token_id, "the tests need an automatic BOS"
    return made


def learnt(made: Tokens, **record: Any) -> tuple[str, str]:
    """Return the decoded examples and their labeled parts."""
    row = Row("line 7", Path(), record)
    config = DataConfig(train="train.jsonl")
    found = made.tokenize(read_record(row, config, format_of(row, config)), row.where)
    ids, labels = ([token for example in found.examples for token in example[side]] for side in (0, 1))
    return made.tokenizer.decode(ids), made.tokenizer.decode([label for label in labels if label != -100])


@pytest.mark.parametrize("template", [CHAT_TEMPLATE, MARKED, qwen3_chat_template], ids=["plain", "marked", "Qwen 3's"])
def test_an_answer_with_weight_0_is_in_the_input_but_not_in_the_labels(folder: Path, template: str) -> None:
    made = tokens(folder, template)
    whole, said = learnt(made, messages=[ASK, WRONG | {"weight": 0}, DOUBT, TELL | {"weight": 1}])
    assert "six" in whole
    assert "five" in said
    assert "six" not in said
    _, said = learnt(made, messages=[ASK, TELL, DOUBT, WRONG | {"weight": 0}])
    assert "five" in said
    assert "six" not in said


@pytest.mark.parametrize(
    ("text", "whole"),
    [
        ("five", f"{BOS}five{EOS}"),
        (f"{BOS}five{EOS}", f"{BOS}five{EOS}"),
        (f"{BOS}five", f"{BOS}five{EOS}"),
        (f"five{EOS}\n", f"{BOS}five{EOS}\n"),
        (f"{BOS}<|user|>2 + 3?{EOS}<|assistant|>five{EOS}", f"{BOS}<|user|>2 + 3?{EOS}<|assistant|>five{EOS}"),
    ],
)
def test_bos_and_eos_are_not_duplicated(folder: Path, text: str, whole: str) -> None:
    made = beginning_by_itself(folder)
    assert learnt(made, text=text)[0] == whole
    assert learnt(tokens(folder), text=text)[0] == (whole if text.startswith(BOS) else whole.removeprefix(BOS))
    assert (
        learnt(made, prompt=f"{BOS}2 + 3?", response=text.removeprefix(BOS))[0]
        == f"{BOS}2 + 3?{whole.removeprefix(BOS)}"
    )


def test_the_end_of_a_turn_ends_a_text_too(folder: Path) -> None:
    assert (
        learnt(tokens(folder, FOREIGN_TEMPLATE), prompt="2 + 3?", response=f"five{FOREIGN_END}")[1]
        == f"five{FOREIGN_END}"
    )


def test_special_tokens_inside_messages_are_stripped(folder: Path) -> None:
    written = [{**turn, "content": f"{turn['content']}{EOS}\n"} for turn in CHAT]
    written[0]["content"] = BOS + written[0]["content"]
    made = tokens(folder)
    assert learnt(made, messages=written) == learnt(made, messages=CHAT)


@pytest.mark.parametrize("template", [CHAT_TEMPLATE, qwen3_chat_template], ids=["plain", "Qwen 3's"])
def test_a_prompt_that_was_rendered_before_is_not_rendered_twice(folder: Path, template: str) -> None:
    made = tokens(folder, template)
    config = DataConfig(train="train.jsonl", chat=True)

    def whole(prompt: str, response: str) -> str:
        row = Row("line 7", Path(), {"prompt": prompt, "response": response})
        return str(made.tokenizer.decode(made.of_record(read_record(row, config, "prompt-response"), row.where)[0]))

    rendered = made.tokenizer.apply_chat_template([ASK], tokenize=False, add_generation_prompt=True)
    assert whole(rendered, f"five{EOS}") == whole("2 + 3?", "five")


def test_tool_calls_and_reasoning_that_the_template_renders_are_labeled(folder: Path) -> None:
    made = tokens(folder, qwen3_chat_template)
    said = learnt(made, messages=[ASK, CALL, {"role": "tool", "content": "5"}, TELL | {"thinking": "two and three"}])[1]
    assert '{"name": "add", "arguments": {"to": 2}}' in said
    assert "<think>\ntwo and three\n</think>\n\nfive" in said
    assert '"name": "add"' in learnt(made, messages=[ASK, TELL], tools=json.dumps([TOOL]))[0]


def test_a_tool_call_that_the_template_ignores_is_rejected(folder: Path) -> None:
    with pytest.raises(DataError, match="line 7: message 2 has tool_calls, which this model's chat template does not"):
        learnt(tokens(folder), messages=[ASK, CALL])


def test_the_reference_answer_is_the_training_target(folder: Path) -> None:
    config = DataConfig(train="train.jsonl")

    def expected(made: Tokens, **record: Any) -> str:
        row = Row("line 7", Path(), record)
        found: Any = read_record(row, config, format_of(row, config))
        return made.reference_text(found, row.where)

    assert expected(tokens(folder), prompt="2 + 3?", response=f"five{EOS}") == "five"
    assert expected(tokens(folder), messages=[ASK, TELL, DOUBT, WRONG | {"weight": 0}]) == "five"
    assert '"name": "add"' in expected(tokens(folder, qwen3_chat_template), messages=[ASK, CALL])
