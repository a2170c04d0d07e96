"""Parsing and rendering of language model records, tested on plain rows with minimal chat templates."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from raflora.worker.config import DataConfig
from raflora.worker.data.records.conversations import (
    Conversation,
    Instruction,
    PlainText,
    check_columns,
    check_language_settings,
    columns_not_read,
    format_of,
    read_record,
)
from raflora.worker.data.records.turns import Message
from raflora.worker.readers.rows import DataError, Row

ASKED = Message("user", "2 + 3?")
TOLD = Message("assistant", "5")
CALL = {"role": "assistant", "tool_calls": [{"function": {"name": "add", "arguments": '{"to": 2, "of": null}'}}]}


def config(**more: Any) -> DataConfig:
    return DataConfig(train="train.jsonl", **more)


def row(**values: Any) -> Row:
    return Row("train.jsonl, line 7", Path(), values)


def turns(*messages: Message) -> list[dict[str, str]]:
    return [{"role": message.role, "content": message.content} for message in messages]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"prompt": "a", "response": "b"}, "prompt-response"),
        ({"messages": [], "prompt": "a"}, "messages"),
        ({"text": "a"}, "text"),
        ({"text": "a", "prompt": None, "response": None}, "text"),
        ({"prompt": "a", "choices": ["b", "c"], "answer": 0}, "prompt-response"),
        ({"prompt": "a", "response": "b", "text": "c"}, "prompt-response"),
    ],
)
def test_the_columns_decide_the_format(values: dict[str, Any], expected: str) -> None:
    assert format_of(row(**values), config()) == expected


def test_an_explicit_format_overrides_the_detected_one() -> None:
    assert format_of(row(prompt="a", response="b", text="c"), config(format="text")) == "text"


def test_unknown_columns_are_listed_with_what_to_set() -> None:
    with pytest.raises(DataError, match=r"line 7: the columns are question, answer; .*data.prompt_column"):
        format_of(row(question="a", answer="b"), config())


def test_the_prompt_is_inserted_into_its_template_and_other_braces_are_literal() -> None:
    settings = config(prompt_column="q", response_column="a", prompt_template='{"x"} Q: {prompt}\nA: ')
    record = read_record(row(q="{prompt} {0}?", a="yes"), settings, "prompt-response")
    assert record == Instruction('{"x"} Q: {prompt} {0}?\nA: ', "yes")


@pytest.mark.parametrize(
    ("context", "prompt"),
    [
        ({"input": "It rains."}, "Sum up:\n\nIt rains."),
        *(
            ({"input": nothing}, "Sum up:")
            for nothing in ("", " \n", None, float("nan"), "NULL", "null", "nan", "N/A", "\\N")
        ),
        ({}, "Sum up:"),
    ],
)
def test_the_context_of_a_prompt_can_be_in_a_separate_column(context: dict[str, Any], prompt: str) -> None:
    settings = config(prompt_column="instruction", context_column="input")
    record = read_record(row(instruction="Sum up:", **context, response="a"), settings, "prompt-response")
    assert record == Instruction(prompt, "a")


def test_a_context_column_that_no_record_has_is_reported() -> None:
    without = row(prompt="a", response="c")
    having = row(prompt="a", input="b", response="c")
    check_columns([without, having], config(context_column="input"), "prompt-response")
    with pytest.raises(DataError, match="column 'inptu' does not exist; the columns are prompt, input, response"):
        check_columns([having, without], config(context_column="inptu"), "prompt-response")


def test_unused_columns_are_listed() -> None:
    record = row(id=7, instruction="Sum up:", input="It rains.", output="Rain")
    settings = config(prompt_column="instruction", response_column="output")
    assert columns_not_read(record, settings, "prompt-response") == ("id", "input")


def test_prompt_and_response_can_be_two_turns() -> None:
    record = read_record(row(prompt="2 + 3?", response="5"), config(chat=True), "prompt-response")
    assert record == Conversation((ASKED, TOLD))


def test_the_response_of_a_question_with_choices_is_the_right_one() -> None:
    record = read_record(row(prompt="2 + 3?", choices=["4", "5"], answer="B"), config(), "prompt-response")
    assert record == Instruction("2 + 3?", "5")


def test_plain_text_is_read_unchanged() -> None:
    assert read_record(row(text=" a\n"), config(), "text") == PlainText(" a\n")


@pytest.mark.parametrize("column", ["prompt", "response"])
@pytest.mark.parametrize("text", ["", " \n", None])
def test_an_empty_column_is_refused_by_its_name(column: str, text: str | None) -> None:
    values = {"prompt": "a", "response": "b"} | {column: text}
    with pytest.raises(DataError, match=f"train.jsonl, line 7: column '{column}' is empty"):
        read_record(row(**values), config(), "prompt-response")


def test_a_missing_column_error_lists_the_existing_columns() -> None:
    with pytest.raises(DataError, match="column 'response' does not exist; the columns are prompt, answer"):
        read_record(row(prompt="a", answer="b"), config(), "prompt-response")


def test_a_number_whose_spelling_depends_on_the_file_is_not_accepted_as_text() -> None:
    with pytest.raises(DataError, match=r"column 'response' holds 5\.0; a text is expected"):
        read_record(row(prompt="a", response=5.0), config(), "prompt-response")


@pytest.mark.parametrize(
    ("messages", "complaint"),
    [
        ("hello", "a list of"),
        ([], "a list of"),
        (["hello"], "message 1 is 'hello'"),
        ([{"by": "human", "said": "hello"}], "message 1 has no role and no content; its keys are by, said"),
        ([{"role": "user", "content": None}], "message 1 has no content"),
        ([{"role": "user", "content": " "}], "message 1: content is empty"),
        ([{"role": "user", "content": [{"type": "image"}, {"type": "text", "text": "a"}]}], "a text is expected"),
        (turns(ASKED, Message("bot", "5")), "message 2: role 'bot'; one of system, user, assistant, tool"),
        (turns(TOLD), "begins with an assistant turn"),
        (turns(ASKED), "has no assistant turn"),
        (
            [*turns(ASKED), {"role": "assistant", "tool_calls": None}],
            "message 2 has no content; its keys are role, too",
        ),
        (
            [*turns(ASKED), {**CALL, "train_detail": [{"train": True}]}],
            "message 2 has train_detail, but training on part of a turn is not supported",
        ),
        ([*turns(ASKED, TOLD), {**CALL, "weight": 0.5}], "message 3: weight is 0.5; 1 .train on the turn. or 0"),
        ([*turns(ASKED), {**CALL, "weight": 0}], "every assistant turn is marked as excluded from training"),
    ],
)
def test_malformed_messages_are_refused_by_file_line_column_and_message(messages: Any, complaint: str) -> None:
    with pytest.raises(DataError, match=r"train\.jsonl, line 7: column 'messages'") as caught:
        read_record(row(messages=messages), config(), "messages")
    assert re.search(complaint, str(caught.value))


def test_messages_in_a_csv_can_be_json_or_a_python_literal() -> None:
    asked = turns(ASKED, TOLD)
    for cell in (json.dumps(asked), str(asked)):  # pandas writes the second
        assert read_record(row(messages=cell), config(), "messages") == Conversation((ASKED, TOLD))


def read(*messages: dict[str, Any], **more: Any) -> Conversation:
    record = read_record(row(messages=list(messages), **more), config(), "messages")
    assert isinstance(record, Conversation)
    return record


@pytest.mark.parametrize(
    ("mark", "answers"),
    [
        *(({"weight": no}, [3]) for no in (0, 0.0, "0", False)),
        *(({key: False}, [3]) for key in ("train", "training", "loss")),
        ({"masked": True}, [3]),
        ({"masked": False}, [1, 3]),
        *(({"weight": yes}, [1, 3]) for yes in (1, 1.0, True, None, float("nan"))),
    ],
)
def test_an_answer_marked_as_excluded_is_not_trained_on(mark: dict[str, Any], answers: list[int]) -> None:
    ask, tell = turns(ASKED, TOLD)
    assert read(ask, {**tell, **mark}, {**ask, "weight": 0}, tell).answers == answers


def test_a_tool_call_and_its_result_may_have_no_content() -> None:
    (ask, tell) = turns(ASKED, TOLD)
    empty = {"role": "tool", "content": None, "tool_call_id": "c1"}
    for content in ({}, {"content": None}, {"content": ""}):
        called, gave = read(ask, {**CALL, **content}, empty, tell).messages[1:3]
        assert (called.content, gave.content, gave.for_template()["tool_call_id"]) == ("", "", "c1")
        arguments = called.more["tool_calls"][0]["function"]["arguments"]
        assert arguments == {"to": 2, "of": None}, "a template would render a string in quotes"
        assert f"{arguments}" == "" + arguments == arguments + "" == '{"to": 2, "of": null}'


def test_optional_fields_of_a_turn_may_be_missing_null_or_empty() -> None:
    ask, tell = turns(ASKED, TOLD)
    empty = {"tool_calls": None, "thinking": "", "weight": None, "name": None}
    for system in ("", " ", None):
        assert read({"role": "system", "content": system}, ask | empty, tell | empty, tools=None).messages == (
            ASKED,
            TOLD,
        )


def test_aliases_of_roles_and_tool_calls_are_accepted() -> None:
    ask, tell = turns(ASKED, TOLD)
    called = {"role": "assistant", "function_call": CALL["tool_calls"][0]["function"]}
    gave = {"role": "function"}
    found = read({"role": "developer", "content": "Add."}, ask, called, gave, tell)
    assert [message.role for message in found.messages] == ["system", "user", "assistant", "tool", "assistant"]
    assert found.messages[2].more["tool_calls"][0]["function"] == {"name": "add", "arguments": {"to": 2, "of": None}}


def test_speaker_names_of_other_datasets_are_accepted() -> None:
    for speaker, model in (("human", "gpt"), ("Human", "ai")):
        assert read({"from": speaker, "value": "2 + 3?"}, {"from": model, "value": "5"}).messages == (ASKED, TOLD)
    assert read({"role": "User ", "content": "2 + 3?"}, {"role": "model", "content": "5"}).messages == (ASKED, TOLD)


def test_the_system_prompt_can_be_in_a_separate_column() -> None:
    add = Message("system", "Add.")
    assert read(*turns(ASKED, TOLD), system="Add.").messages == (add, ASKED, TOLD)
    assert read(*turns(add, ASKED, TOLD), system="Add.").messages == (add, ASKED, TOLD)
    assert read(*turns(ASKED, TOLD), system=None).messages == (ASKED, TOLD)


def test_a_weight_of_a_whole_conversation_is_refused() -> None:
    assert read(*turns(ASKED, TOLD), weight=1).answers == [1]
    with pytest.raises(DataError, match=r"column 'weight' is 0\.5, but all conversations have the same weight here"):
        read(*turns(ASKED, TOLD), weight=0.5)


def test_content_parts_are_joined_into_one_text() -> None:
    parts = [{"type": "text", "text": "2 + "}, {"type": "text", "text": "3?"}]
    assert read({"role": "user", "content": parts}, *turns(TOLD)).messages == (ASKED, TOLD)


def test_reasoning_is_passed_under_every_key_that_templates_use() -> None:
    found = read(*turns(ASKED), {**turns(TOLD)[0], "reasoning": "two and three"}).messages[1].for_template()
    assert found["thinking"] == found["reasoning_content"] == "two and three"


def test_tools_are_a_list_or_its_json() -> None:
    tool = {"type": "function", "function": {"name": "add", "parameters": {"properties": {"to": {}, "of": None}}}}
    known = {"type": "function", "function": {"name": "add", "parameters": {"properties": {"to": {}}}}}
    for tools in ([tool], json.dumps([tool]), [json.dumps(tool)], [tool["function"]]):
        assert read(*turns(ASKED, TOLD), tools=tools).tools == (known,)
    assert read(*turns(ASKED, TOLD), functions=[tool["function"]]).tools == (known,)
    with pytest.raises(DataError, match=r"column 'tools' holds 'hammer'; .*a list of JSON schemas; rename it"):
        read(*turns(ASKED, TOLD), tools="hammer")


@pytest.mark.parametrize("settings", [{"prompt_template": "Q:"}, {"prompt_template": "Q: {prompt}", "chat": True}])
def test_settings_that_contradict_each_other_are_refused(settings: dict[str, Any]) -> None:
    with pytest.raises(DataError, match=r"data\.prompt_template"):
        check_language_settings(config(**settings))


@pytest.mark.parametrize(
    ("response", "said"),
    [({"city": "Łódź", "days": 2}, '{"city": "Łódź", "days": 2}'), ({}, "{}"), ({"text": "a"}, '{"text": "a"}')],
)
def test_a_response_that_is_an_object_is_written_as_json(response: object, said: str) -> None:
    record = read_record(row(prompt="q", response=response), config(), "prompt-response")
    assert record == Instruction("q", said)
