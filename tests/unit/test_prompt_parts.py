"""The operator learns whether the sites' prompts have a system message or tools, and an export says what it lacks."""

from dataclasses import replace

import pytest

from raflora.cli.results.origin import Best, Origin
from raflora.cli.results.preprocessing import lacking_parts_note
from raflora.common.errors import InvalidRequest
from raflora.common.reports.preprocessing import CHAT, Preprocessing, check_preprocessing, prevailing
from raflora.worker.adapter_files.prompting import PromptDefaults, PromptFormat, Prompting
from raflora.worker.agent.guard.report_offer import preprocessing_to_send
from raflora.worker.agent.messages import HandshakeResult, ModelRequest
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state import egress

HANDSHAKE = HandshakeResult(1, "chats", ModelRequest("tiny", "", "causal-lm", (), ("q",), (), 8, 0), wants_reports=True)
USED = Preprocessing(prompt_format=CHAT)
PLAIN = PromptFormat(chat=True, prompt_template="{prompt}")
OF_SITE = replace(PLAIN, system_message="You answer for Ada.")
OF_RECORDS = replace(PLAIN, defaults=PromptDefaults("Be brief."))


def sent(folder, asked, **policy):
    settings = {"state_dir": folder, "model": {"path": "tiny"}, "data": {"train": "chats.jsonl"}, "policy": policy}
    return preprocessing_to_send(
        WorkerConfig.model_validate(settings), HANDSHAKE, USED, Prompting(asked=asked)
    ).prompt_parts


@pytest.mark.parametrize(
    ("asked", "parts", "with_budget"),
    [
        (PLAIN, "none", "unknown"),
        (OF_SITE, "site_message", "site_message unknown"),
        (OF_RECORDS, "system_message", "unknown"),
        (
            replace(PLAIN, defaults=PromptDefaults(varying=("system messages", "tools"))),
            "system_message tools",
            "unknown",
        ),
    ],
)
def test_a_site_names_the_parts_but_with_a_budget_nothing_of_its_records(tmp_path, asked, parts, with_budget):
    assert sent(tmp_path, asked) == parts
    assert sent(tmp_path, asked, privacy={"epsilon": 8}) == with_budget


@pytest.mark.parametrize(("words", "parts"), [("", ""), (", prompt_parts 'none'", "system_message")])
def test_a_site_that_joined_without_the_report_does_not_begin_to_send_it(tmp_path, words, parts):
    entry = egress.EgressEntry("join", words=f"cpu; preprocessing settings prompt_format 'chat'{words}")
    egress.record(tmp_path, entry, time="2026-01-01T00:00:00")
    assert sent(tmp_path, OF_RECORDS, may_send_preprocessing=True) == parts


@pytest.mark.parametrize(
    ("of_sites", "asked", "note"),
    [
        (("none", "none"), None, ""),
        (("none", "tools"), None, "warning: the sites trained and scored this model with their tools, which"),
        (
            ("system_message", ""),
            OF_SITE,
            "warning: the sites trained and scored this model with their system messages",
        ),
        (("system_message", "none"), OF_RECORDS, "note: this export has one site's system messages"),
        (("none", ""), None, "note: not every site has said"),
    ],
)
def test_an_export_says_how_the_scored_prompts_differ_from_its_own(of_sites, asked, note):
    used = prevailing([(replace(USED, prompt_parts=each), 10) for each in of_sites])
    check_preprocessing(used)
    origin = Origin("f", "b", "", "causal-lm", (), (), (), "", "", "", 1, 1, 8, 8, "", preprocessing=used, asked=asked)
    found = lacking_parts_note(replace(origin, best=Best(1, "eval_loss", 0.1, "federated")))
    assert found.startswith(note)
    assert bool(found) == bool(note)
    assert not lacking_parts_note(replace(origin, site_adapter="home"))


def test_no_text_passes_as_a_part():
    with pytest.raises(InvalidRequest, match="prompt_parts"):
        check_preprocessing(replace(USED, prompt_parts="Be brief."))
