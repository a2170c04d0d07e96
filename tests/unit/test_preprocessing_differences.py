"""What an export and the egress log say about preprocessing that differs, changes or was not reported."""

from dataclasses import replace
from pathlib import Path

import pytest
from rounds import ADA, after, claims, joins, started, uploads

from raflora.cli.results.prompt_format import read_prompt_format
from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import AdapterSpec, ModuleShape
from raflora.common.reports.preprocessing import CHANGED, CHAT, TEMPLATE, UNREPORTED, Preprocessing
from raflora.coordinator.federation.requests import Join
from raflora.coordinator.federation.state import Profile, State
from raflora.coordinator.federation.transitions.members import enrolled
from raflora.coordinator.membership.preprocessing_check import differing_settings, trained_preprocessing
from raflora.coordinator.stores.event_codec import snapshot_of, state_of
from raflora.worker.adapter_files.prompting import PromptFormat
from raflora.worker.agent.loop import _join_entry
from raflora.worker.agent.messages import JoinDetails, RankProfile

CHATS = Preprocessing(64, prompt_format=CHAT)
PLAIN = Preprocessing(64, prompt_format=TEMPLATE, prompt_template="{prompt}")


def joining(state: State, name: str, used: Preprocessing | None, rounds: int = 1) -> State:
    client = enrolled(state, Join(name, "k" * 32, Profile(8, 10, preprocessing=used)))
    return state.with_client(replace(client, rounds_contributed=rounds))


def federation(*sites: Preprocessing | None) -> State:
    state = replace(started(), clients={})
    for number, used in enumerate(sites):
        state = joining(state, f"site{number}", used)
    return state


def test_a_silent_site_is_a_difference_if_another_reported() -> None:
    assert trained_preprocessing(federation(CHATS, None)) == (CHATS, (UNREPORTED,))
    assert trained_preprocessing(federation(CHATS, CHATS), prefers_chat=True) == (CHATS, ())
    assert trained_preprocessing(federation(None, None)) == (None, ())


def test_sites_that_differ_in_reading_a_context_are_told() -> None:
    [warning] = differing_settings(federation(CHATS, replace(CHATS, has_context=True)), "site0")
    assert warning.startswith("data.context_column differs between this site and site1")


@pytest.mark.parametrize("before", [PLAIN, None])
def test_a_change_after_contributing_is_a_lasting_difference(before: Preprocessing | None) -> None:
    changed = joining(joining(federation(before), "site0", CHATS), "site0", CHATS)
    assert trained_preprocessing(state_of(snapshot_of(changed))) == (CHATS, (CHANGED,))
    early = joining(joining(federation(), "site0", before, rounds=0), "site0", CHATS)
    assert trained_preprocessing(early) == (CHATS, ())


def test_an_update_in_the_open_round_counts_as_a_contribution() -> None:
    state = after(claims(ADA), uploads(ADA), start=started())
    profile = replace(state.clients[ADA].profile, preprocessing=CHATS)
    assert enrolled(state, replace(joins(ADA), profile=profile)).changed_preprocessing


@pytest.mark.parametrize("sites", [(CHATS, PLAIN), (CHATS, None), (None, None)])
def test_an_unset_chat_setting_is_not_guessed(sites: tuple[Preprocessing | None, ...], tmp_path: Path) -> None:
    worker = tmp_path / "worker.toml"
    worker.write_text('[model]\npath = "m"\n[data]\ntrain = "t.csv"\nformat = "prompt-response"\n')
    used, differs = trained_preprocessing(federation(*sites))
    recorded = None if used is None else PromptFormat(True, "{prompt}")
    assert not read_prompt_format(worker, recorded, differs).chat, "as in earlier releases"
    _, differs = trained_preprocessing(federation(*sites), prefers_chat=True)
    with pytest.raises(ConfigError, match=r"data\.chat is not set"):
        read_prompt_format(worker, recorded, differs)
    assert read_prompt_format(worker, PromptFormat(True, "{prompt}")).chat, "all sites agree"
    worker.write_text(f"{worker.read_text()}chat = true\n")
    assert read_prompt_format(worker, recorded, differs).chat


def test_the_egress_log_holds_the_whole_template() -> None:
    used = replace(PLAIN, prompt_template="x" * 16_000 + "{prompt}")
    profile = RankProfile(max_rank=8, device="cpu", memory_bytes=0, num_examples=10)
    details = JoinDetails(1, profile, "", AdapterSpec((ModuleShape("q", 2, 2),), ()), preprocessing=used)
    assert used.prompt_template in _join_entry(details, "", None).words
