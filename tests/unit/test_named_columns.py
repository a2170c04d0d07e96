"""A column that the user names is the one that is read, and no advice trains a task backwards."""

import re
import shlex
from itertools import permutations
from pathlib import Path

import pytest

from raflora.cli.joining.worker_settings import parse_overrides, worker_config
from raflora.cli.support.roles import settings_of
from raflora.common.errors import ConfigError
from raflora.worker.config import DataConfig, WorkerConfig
from raflora.worker.data.columns.checks import CAUSAL_LM, Table
from raflora.worker.data.columns.detection import detect_columns, usual_settings
from raflora.worker.data.loading import columns_of
from raflora.worker.data.source import Source
from raflora.worker.readers.names import Columns
from raflora.worker.readers.rows import Row

DEFAULT_NAMES = sorted(columns_of(DataConfig()))
PAIRS = [(f"inn {n} | serves | tea and cake", f"You can have tea and cake at inn number {n}.") for n in range(12)]


def rows_with(*names: str) -> list[Row]:
    return [Row("a.csv", Path(), dict(zip(names, pair, strict=True))) for pair in PAIRS]


def advised_directions(task: str, rows: list[Row]) -> list[tuple[str, ...]]:
    with pytest.raises(ConfigError) as refusal:
        detect_columns(task, (), rows)
    flags = re.findall(r"--set data.prompt_column=\w+ --set data.response_column=\w+", str(refusal.value))
    chosen = [parse_overrides(shlex.split(each.replace("data.", ""))[1::2]) for each in flags]
    found = [detect_columns(task, (), rows, each) for each in chosen]
    return [(each.given, each.target) for each in found]


@pytest.mark.parametrize("in_file", ["Text", "text", "TEXT"])
def test_the_users_spelling_wins_over_a_default_in_any_order(in_file):
    for asked in permutations(("Text", "text", "Facts")):
        assert Columns(asked).named(("facts", in_file)) == ("Facts", "Text")
        assert Columns(asked).named(("text", "Text")) == ("text", "Text")


@pytest.mark.parametrize("key", ["prompt_column", "response_column"])
@pytest.mark.parametrize("spelled", [str.lower, str.title])
@pytest.mark.parametrize("name", DEFAULT_NAMES)
def test_a_named_column_may_have_the_default_name_of_any_other(tmp_path, name, spelled, key):
    chosen = {"prompt_column": "Given", "response_column": "Wanted", key: spelled(name)}
    (tmp_path / "a.tsv").write_text("".join("\t".join(line) + "\n" for line in (chosen.values(), *PAIRS)))
    config = DataConfig(**chosen)
    rows = list(Source(str(tmp_path / "a.tsv")).rows(columns_of(config)))
    found = detect_columns(CAUSAL_LM, (), rows, chosen, config)
    table = Table(CAUSAL_LM, (), rows, found.applied_to(config))
    assert (table.format, table.unread) == ("prompt-response", ())
    assert (rows[0][found.given], rows[0][found.target]) == PAIRS[0]


@pytest.mark.parametrize("chosen", [{"prompt_column": "facts"}, {"response_column": "text"}])
def test_half_a_pair_is_never_trained_as_plain_text(chosen):
    with pytest.raises(ConfigError, match="name the input and the answer"):
        detect_columns(CAUSAL_LM, (), rows_with("facts", "text"), chosen)


def test_a_named_prompt_is_answered_in_place_of_continuing_a_text():
    table = Table(CAUSAL_LM, (), rows_with("facts", "text"), DataConfig(prompt_column="facts"))
    assert usual_settings(table) == {"format": "prompt-response"}


@pytest.mark.parametrize(
    ("chosen", "expected"),
    [({"prompt_column": "a", "response_column": "b"}, "prompt-response"), ({"text_column": "b"}, "text")],
)
def test_named_columns_are_read_in_place_of_a_conversation(chosen, expected):
    chats = [[{"role": "user", "content": a}, {"role": "assistant", "content": b}] for a, b in PAIRS]
    rows = [Row("", Path(), {"messages": chat, "a": a, "b": b}) for chat, (a, b) in zip(chats, PAIRS, strict=True)]
    config = DataConfig(ignore_columns=("messages", "a") if expected == "text" else (), **chosen)
    found = detect_columns(CAUSAL_LM, (), rows, chosen, config)
    assert Table(CAUSAL_LM, (), rows, found.applied_to(config)).format == expected


@pytest.mark.parametrize(
    ("task", "names"),
    [
        (CAUSAL_LM, ("facts", "text")),
        (CAUSAL_LM, ("text", "slots")),
        (CAUSAL_LM, ("mr", "ref")),
        ("seq2seq", ("facts", "text")),
    ],
)
def test_unclear_names_get_both_directions_with_that_of_the_file_first(task, names):
    assert advised_directions(task, rows_with(*names)) == [names, names[::-1]]


@pytest.mark.parametrize("pair", [("question", "text"), ("user_query", "text"), ("text", "reply"), ("mail", "reply")])
def test_a_name_that_tells_the_direction_gets_only_that_one(pair):
    for names in permutations(pair):
        assert advised_directions(CAUSAL_LM, rows_with(*names)) == [pair]


@pytest.mark.parametrize("name", ["2024", "true", "1.50", "2026-01-31"])
def test_a_column_may_be_named_like_a_value(name):
    given = ["model.path=model", "data.train=a.csv", f"data.response_column={name}"]
    assert worker_config(parse_overrides(given)).data.response_column == name
    assert settings_of(WorkerConfig, None, overrides=given).data.response_column == name
