"""The warning that an adapter can repeat its training texts, in the consent text, the status and the model card."""

from dataclasses import replace

import pytest
from origins import ORIGIN
from plans import config_of
from rounds import EVERYBODY, started

from raflora.cli.joining.preview import privacy_lines, upload_lines
from raflora.cli.results.privacy_section import privacy_facts
from raflora.common.reports.protection import ProtectionSummary
from raflora.common.tasks import TASKS
from raflora.common.text.disclosure import warn_of_repeating
from raflora.coordinator.federation.claims import PrivacyClaim
from raflora.coordinator.watching.summary import summary_of
from raflora.coordinator.watching.verdict import verdict_of
from raflora.worker.agent.messages import HandshakeResult, ModelRequest
from raflora.worker.config import WorkerConfig

ALL = "can repeat training texts to anyone who has it, including the other sites. Secure aggregation does not prevent"
SOME = "can repeat the training texts of sites without a privacy budget"
BY_BUDGETS = pytest.mark.parametrize(("num_budgets", "expected"), [(0, [ALL]), (2, [SOME]), (3, [])])


def warnings_in(*lines):
    return [words for words in (ALL, SOME) for line in lines if words in line]


def test_only_tasks_that_may_write_text_have_the_warning():
    warned = {task for task in TASKS if warnings_in(warn_of_repeating(task))}
    assert warned == {"causal-lm", "dpo", "seq2seq", "speech-to-text", "image-text-to-text", "custom"}
    assert warn_of_repeating("custom").startswith("If the model writes text")


@pytest.mark.parametrize("federation", [{}, {"min_organisations": 3}, {"min_organisations": 3, "epsilon": 8}], ids=str)
@pytest.mark.parametrize(
    ("site", "is_warned"), [({}, True), ({"policy": {"privacy": {"epsilon": 8}}}, False), ({"evaluator": True}, False)]
)
def test_a_site_that_trains_without_a_budget_consents_to_it(federation, site, is_warned, tmp_path):
    data = {"train": "chats.jsonl", "test": "held-out.jsonl"}
    config = WorkerConfig.model_validate({"state_dir": tmp_path, "model": {"path": "tiny"}, "data": data, **site})
    handshake = HandshakeResult(1, "chats", ModelRequest("tiny", "", "causal-lm", (), ("q",), (), 8, 0), **federation)
    lines = [*upload_lines(config, handshake), *privacy_lines(config, handshake)]
    assert warnings_in(*lines) == [ALL] * is_warned
    assert any("can list words and names" in line for line in lines) == is_warned
    assert ("never your records" in lines) != is_warned


@BY_BUDGETS
def test_the_status_says_it_unless_every_site_has_a_budget(num_budgets, expected):
    state = started()
    for name in list(EVERYBODY)[:num_budgets]:
        client = state.clients[name]
        state = state.with_client(replace(client, profile=replace(client.profile, privacy=PrivacyClaim(8, 1e-5))))
    details = summary_of(state, config_of(), verdict_of(state, 0.1)).protection.details
    assert warnings_in(*details) == expected
    assert any("can list words and names" in each for each in details) == bool(expected)


@BY_BUDGETS
def test_the_model_card_and_the_record_say_it_unless_every_site_had_a_budget(num_budgets, expected):
    origin = replace(ORIGIN, task="seq2seq", protection=ProtectionSummary(True, 3, 3, num_budgets))
    assert warnings_in(*privacy_facts(origin).values()) == expected
    assert warnings_in(*privacy_facts(replace(origin, protection=None)).values()) == [ALL], "nothing was recorded"


@pytest.mark.parametrize("site", [{}, {"policy": {"privacy": {"epsilon": 8}}}, {"evaluator": True}], ids=str)
@pytest.mark.parametrize("min_organisations", [0, 3])
def test_a_site_consents_to_rounds_of_two_wherever_they_can_occur(site, min_organisations, tmp_path):
    data = {"train": "chats.jsonl", "test": "held-out.jsonl"}
    config = WorkerConfig.model_validate({"state_dir": tmp_path, "model": {"path": "tiny"}, "data": data, **site})
    model = ModelRequest("tiny", "", "causal-lm", (), ("q",), (), 8, 0)
    lines = privacy_lines(config, HandshakeResult(1, "chats", model, min_organisations=min_organisations))
    assert any("derive the other's update" in line for line in lines) == (not (min_organisations or config.evaluator))


@pytest.mark.parametrize(("organizations", "is_said"), [("abc", False), ("aab", True), ("aaa", False)])
def test_the_status_of_two_organizations_says_that_each_can_derive_the_others_update(organizations, is_said):
    state = started()
    for client, name in zip(list(state.clients.values()), organizations, strict=True):
        state = state.with_client(replace(client, profile=replace(client.profile, organisation=name)))
    details = summary_of(state, config_of(), verdict_of(state, 0.1)).protection.details
    assert any("derive the other's update" in each for each in details) == is_said
