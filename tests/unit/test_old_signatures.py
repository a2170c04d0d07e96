"""Every call that an earlier release accepted on its public API is still accepted.

tests/stored/signatures.txt holds the released signatures of `raflora.__all__` and of its members. Never edit a line
there; add one for a new name or a new optional parameter. internal_signatures.txt holds those of other names, as
MODULE:NAME.
"""

import ast
import inspect
from dataclasses import asdict
from importlib import import_module
from operator import attrgetter
from pathlib import Path

import pytest

import raflora
from raflora.common.lora.training_plan import TrainingPlan
from raflora.coordinator.config import TrainingConfig

RECORDED = (Path(__file__).parents[1] / "stored/signatures.txt").read_text().splitlines()
INTERNAL = (Path(__file__).parents[1] / "stored/internal_signatures.txt").read_text().splitlines()


def test_every_public_name_is_recorded() -> None:
    assert set(raflora.__all__) <= {line.partition("(")[0] for line in RECORDED}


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
    old, today = function.args, inspect.signature(found)
    positional, keywords = [each.arg for each in old.args], [each.arg for each in old.kwonlyargs]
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
