"""Every documented call, command, flag and setting is still accepted.

tests/stored/signatures.txt holds the released signatures of `raflora.__all__` and of its members. Never edit a line
there; add one for a new name or a new optional parameter.
"""

import ast
import inspect
from operator import attrgetter
from pathlib import Path

import pytest
from interface import interface

import raflora

RECORDED = (Path(__file__).parents[1] / "stored/signatures.txt").read_text().splitlines()


def test_every_public_name_is_recorded() -> None:
    assert set(raflora.__all__) <= {line.partition("(")[0] for line in RECORDED}


@pytest.mark.torch
@pytest.mark.parametrize("line", RECORDED)
def test_a_released_signature_is_still_accepted(line: str) -> None:
    name, has_parameters, rest = line.partition("(")
    found = attrgetter(name)(raflora)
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


def test_every_released_command_flag_and_setting_still_exists() -> None:
    today = interface()
    for line in (Path(__file__).parents[1] / "stored/interface.txt").read_text().splitlines():
        heading, _, names = line.rpartition(":")
        assert set(names.split()) <= today[heading], heading
