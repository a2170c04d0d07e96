"""Every call that an earlier release accepted on its public API is still accepted.

tests/stored/signatures.txt holds the released signatures of `raflora.__all__` and of its members. Never edit a line
there; add one for a new name or a new optional parameter. internal_signatures.txt holds those of other names, as
MODULE:NAME. Where two releases have different parameters in one position, the older one's are keywords there.
"""

import ast
import inspect
import tomllib
from dataclasses import asdict, replace
from hashlib import sha256
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from typing import Any

import pytest
from interface import interface

import raflora
from raflora.common.errors import WrongSize
from raflora.common.lora.adapter import AdapterSpec, ModuleShape
from raflora.common.lora.codec import Layout, WireDtype
from raflora.common.lora.training_plan import TrainingPlan
from raflora.coordinator.config import TrainingConfig
from raflora.coordinator.federation.state import State
from raflora.old_arguments import ARGUMENTS
from tests.rounds import ADA, started

RECORDED = (Path(__file__).parents[1] / "stored/signatures.txt").read_text().splitlines()
INTERNAL = (Path(__file__).parents[1] / "stored/internal_signatures.txt").read_text().splitlines()


def test_every_public_name_is_recorded() -> None:
    assert set(raflora.__all__) <= {line.partition("(")[0] for line in RECORDED}


def test_the_list_of_old_names_is_frozen() -> None:
    """Removing a name breaks a promise. Adding one turns an internal name into a promise, which every move pays for."""
    names = (Path(__file__).parents[1] / "stored/names.txt").read_text()
    assert sha256(names.encode()).hexdigest() == "39dcf783bb5f1c5d14f3e295647076bea6aac3e0d12e8b44a30a0ac6bc91e532"


@pytest.mark.torch
@pytest.mark.parametrize("line", RECORDED + INTERNAL)
def test_a_released_signature_is_still_accepted(line: str) -> None:
    name, has_parameters, rest = line.partition("(")
    module, _, name = name.rpartition(":")
    found = attrgetter(name)(import_module(module or "raflora"))
    if not has_parameters:
        return
    [function] = ast.parse(f"def released({rest}: ...").body
    assert isinstance(function, ast.FunctionDef)
    old = function.args
    today = inspect.signature(found)
    positional = [each.arg for each in old.args]
    keywords = [each.arg for each in old.kwonlyargs]
    required = positional[: len(positional) - len(old.defaults)]
    required += [keyword for keyword, default in zip(keywords, old.kw_defaults, strict=True) if default is None]

    today.bind(**dict.fromkeys(required))
    today.bind(**dict.fromkeys(positional + keywords))
    assert today.bind_partial(*positional).arguments == {each: each for each in positional}


def test_a_round_plan_is_built_and_read_as_in_every_release() -> None:
    round_plan = import_module("raflora.coordinator.manifest").RoundPlan
    training = TrainingConfig(learning_rate=0.1, local_steps=3, batch_size=4)

    plan = round_plan(learning_rate=0.01, seed=7, training=training, freezes_lora_A=True)

    assert plan == TrainingPlan(0.01, 3, 1.0, 4, 0.0, 1.0, 0, 7, freezes_lora_A=True)
    assert plan == round_plan(0.01, 7, training, True) == round_plan(**asdict(plan))
    assert plan == round_plan(*asdict(plan).values())
    assert isinstance(plan, round_plan)
    assert (plan.training.local_steps, plan.training.batch_size) == (3, 4)


def released(name: str) -> Any:
    module, _, name = name.partition(":")
    return getattr(import_module(f"raflora.{module}"), name)


def test_renamed_fields_are_set_and_read_under_their_old_names() -> None:
    tally = released("coordinator.federation.state:Tally")
    assert tally(updates=2, outstanding=1) == tally(2, 1)
    assert tally(2, 1).updates == 2
    assert replace(tally(3, 1), updates=2) == tally(2, 1)
    assert released("worker.messages:Welcome")(1, "f", None, hands_out_remainder=True).gives_whole_adapter
    assert released("coordinator.service:Counters")(bytes_sent=3, refusals=[]).bytes_sent == 3


@pytest.mark.torch
def test_every_replacement_names_a_current_parameter() -> None:
    for module, functions in ARGUMENTS.items():
        for path, replacements in functions.items():
            parameters = inspect.signature(attrgetter(path)(import_module(f"raflora.{module}"))).parameters
            assert {new for new in replacements.values() if isinstance(new, str)} <= parameters.keys(), path


def test_renamed_members_are_read_under_their_old_names() -> None:
    state = started()
    assert state.standing_of(state.clients[ADA]) == state.clients[ADA].standing == "active"
    order = released("worker.trainer_protocol:ModelOrder")("custom", (), (), (), 4, 0, core_beside=8)
    assert (order.core_beside, order.extra_core_rank) == (8, 8)


def test_a_task_and_a_plan_keep_the_members_that_moved_to_the_recipe() -> None:
    spec = released("common.tasks:TASKS")["causal-lm"]
    assert (spec.muon_batch_size, spec.merges_by_moments, spec.needs_momentum) == (8, True, False)
    assert replace(spec, splits_epochs=True) == spec
    plan = TrainingPlan(0.01, 3, 1.0, 4, 0.0, 1.0, 0, 7, muon_step=0.6, uses_moments=True)
    assert plan.longest_muon_step == pytest.approx(1.6)


def test_renamed_arguments_keep_their_meaning() -> None:
    layout = Layout(AdapterSpec((ModuleShape("q", 2, 2),), ()), 1, WireDtype.FLOAT32)
    with pytest.raises(WrongSize):
        released("common.codec:check_header")(layout.header, 1, layout=layout, whose="a")
    pending = released("coordinator.loading:Loading")()
    with pytest.raises(WrongSize), pending.noting("ada", 0.0):
        raise WrongSize("too large")
    assert "ada" in pending.beside(State(), 1.0, tells_reasons=True)
    assert "ada" not in pending.beside(State(), 1.0, tells_reasons=False)


@pytest.mark.parametrize("name", ["evict", "revoke", "withdraw"])
def test_the_time_of_a_removal_is_accepted_under_its_old_name(name: str) -> None:
    remove = released(f"coordinator.federation.operating:{name}")
    state = started()
    request = released(f"coordinator.federation.requests:{name.title()}")(ADA, *([] if name == "withdraw" else ["why"]))
    _, events = decision = remove(state, request, _now=7.0)
    assert events[0].client_id == ADA
    assert decision == remove(state, request, now=7.0)
    with pytest.raises(TypeError, match="got both '_now' and 'now'"):
        remove(state, request, _now=7.0, now=7.0)


def test_init_takes_its_old_arguments(tmp_path: Path) -> None:
    released("cli.init:init")(tmp_path, name=("localhost",), masked=True)
    assert tomllib.loads((tmp_path / "federation.toml").read_text())["aggregation"]["masked"]
    subject = released("cli.init_model:Subject")(str(tmp_path), "custom")
    assert 'task = "custom"' in released("cli.init_model:model_settings")(subject, asks=True)


def test_every_released_command_flag_and_setting_still_exists() -> None:
    today = interface()
    for line in (Path(__file__).parents[1] / "stored/interface.txt").read_text().splitlines():
        heading, _, names = line.rpartition(":")
        assert set(names.split()) <= today[heading], heading
