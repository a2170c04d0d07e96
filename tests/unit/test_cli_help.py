"""The command line's help: its order, its descriptions and its two second spellings."""

import re

import pytest
from releases import TODAY

from raflora.cli.main import app, main


def commands(parent=app, path=()):
    for name in parent:
        if not name.startswith("-"):
            yield (*path, name), parent[name]
            yield from commands(parent[name], (*path, name))


@pytest.mark.parametrize("command", [pytest.param(each, id=" ".join(path)) for path, each in commands()])
def test_every_option_has_a_description(command) -> None:
    arguments = command.assemble_argument_collection(parse_docstring=True) if command.default_command else ()
    without_help = [one.name for one in arguments if one.show and not one.parameter.help and one.name != "--format"]
    assert [name for name in without_help if name.startswith("-")] == []


def test_the_help_starts_with_the_seven_commands_that_a_newcomer_needs(capsys) -> None:
    assert main(["--help"]) == 0
    listed = re.findall(r"(?m)^│ (\S+)", capsys.readouterr().out)
    assert listed[:7] == ["demo", "init", "coordinator", "site", "worker", "status", "export"]


@pytest.mark.parametrize(
    ("new", "old"),
    [("personalize --config w.toml", "home --config w.toml"), ("init fed --secure-aggregation", "init fed --masked")],
)
def test_both_spellings_make_the_same_call(new, old) -> None:
    (first, first_bound, _), (second, second_bound, _) = (app.parse_args(line.split()) for line in (new, old))
    assert (first, first_bound.arguments) == (second, second_bound.arguments)
    assert first_bound.arguments != app.parse_args(new.partition(" --")[0].split())[1].arguments


def test_local_names_its_workers() -> None:
    assert app["local"].usage == "Usage: raflora local FEDERATION WORKERS... [OPTIONS]"


def test_the_help_of_site_describes_the_command_that_is_loaded_lazily() -> None:
    assert "Remove a site permanently" in TODAY.run("site", "--help")
