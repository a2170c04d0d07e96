"""What training records share becomes the default of a question, and nothing else does."""

from pathlib import Path

import pytest

from raflora.worker.config import DataConfig
from raflora.worker.data.records.conversations import PROMPT_RESPONSE, read_record
from raflora.worker.data.records.prompt_defaults import PromptTally, read_with_defaults
from raflora.worker.readers.rows import Row

CHAT = DataConfig(chat=True)


def row(**cells):
    return Row("here", Path(), {"prompt": "Why?", "response": "So.", **cells})


def defaults_of(rows, config=CHAT, answer_tokens=3):
    tally = PromptTally(config)
    for each in rows:
        tally.add(each, read_record(each, config, PROMPT_RESPONSE), answer_tokens)
    return tally.defaults()


@pytest.mark.parametrize("chat", [True, False])
@pytest.mark.parametrize("site", ["", "Northgate."])
def test_a_question_gets_the_shared_system_message_unless_it_has_its_own(chat, site):
    config = DataConfig(chat=chat, system_message=site)
    usual = row(system="Be brief.")
    other = row(system="Be kind.")
    defaults = defaults_of([other, *[usual] * 9], config)
    for asked, trained in ((row(), usual), (usual, usual), (other, other)):
        found = read_with_defaults(asked, config, PROMPT_RESPONSE, defaults)
        assert found == read_record(trained, config, PROMPT_RESPONSE)


@pytest.mark.parametrize(("messages", "varying"), [("aab", ("system messages",)), (["a", None, None], ())])
def test_a_message_of_only_some_records_is_not_stored(messages, varying):
    found = defaults_of([row(system=each) for each in messages])
    assert (found.system_message, found.varying) == ("", varying)


def test_earlier_turns_and_long_answers_are_recorded():
    short = defaults_of([row()])
    long = defaults_of([row(), row(history=[["Hi.", "Hello."]])], answer_tokens=300)
    assert [(each.has_history, each.max_new_tokens) for each in (short, long)] == [(False, 256), (True, 512)]
