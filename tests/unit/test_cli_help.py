"""The command line's help: its order, its descriptions and its two second spellings."""

import re
import subprocess
import sys

import pytest
from releases import TODAY

from raflora.cli import everyday
from raflora.cli.help_pages import _import_paths, _summary_of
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


def options_of(command):
    arguments = command.assemble_argument_collection() if command.default_command else ()
    return [one.name for one in arguments if one.show and one.name.startswith("-")]


def listed_by(line, capsys):
    assert main(line.split()) == 0
    return re.findall(r"(?m)^│ (?:\*  | {3})?([\w-]+)", capsys.readouterr().out)


@pytest.mark.parametrize("line", ["", "--help", "-h"])
def test_the_help_lists_a_dozen_commands_in_the_order_of_use(line, capsys) -> None:
    assert listed_by(line, capsys) == [name.split()[0] for name in everyday.COMMANDS]
    assert len(everyday.COMMANDS) == 12


@pytest.mark.parametrize("line", ["--all", "--help --all"])
def test_all_commands_are_one_step_away(line, capsys) -> None:
    assert set(listed_by(line, capsys)) >= {name for name in app if not name.startswith("-")} - {"home"}


@pytest.mark.parametrize("name", everyday.COMMANDS)
def test_a_command_shows_its_everyday_options_and_with_all_the_others(name, capsys) -> None:
    shown = [word for word in listed_by(f"{name} --help", capsys) if word.startswith("--")]
    command = dict(commands())[tuple(name.split())]
    assert set(shown) & set(options_of(command)) == set(everyday.COMMANDS[name])
    assert set(listed_by(f"{name} --help --all", capsys)) >= set(options_of(command))


def test_a_shortened_page_keeps_its_arguments_and_says_where_the_rest_is(capsys) -> None:
    assert main(["export", "--help"]) == 0
    page = capsys.readouterr().out
    assert "*  FOLDER" in page
    assert page.endswith("raflora export --help --all\n")


def test_the_number_of_choices_is_frozen() -> None:
    """Before raising a number, look for a default that spares users the choice, or for a flag to replace."""
    flags = sum(len(options_of(command)) for path, command in commands() if path != ("home",))
    everyday_flags = sum(map(len, everyday.COMMANDS.values()))
    everyday_settings = len(everyday.COORDINATOR_SETTINGS) + len(everyday.WORKER_SETTINGS)
    assert (flags, everyday_flags, everyday_settings) == (425, 47, 21)


def test_the_settings_are_the_everyday_ones_unless_all_are_asked_for(capsys) -> None:
    assert main(["config", "worker"]) == 0
    assert re.findall(r"\| `([\w.]+)` \|", capsys.readouterr().out) == list(everyday.WORKER_SETTINGS)
    assert main(["config", "worker", "--all"]) == 0
    assert "| `state_dir` |" in capsys.readouterr().out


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


@pytest.mark.parametrize("tokens", [["--help"], ["--help", "--all"], ["init", "--help"]])
def test_the_first_help_pages_load_no_slow_library(tokens: list[str]) -> None:
    program = "import sys; from raflora.cli.main import main; main(sys.argv[1:]); print(*sys.modules, file=sys.stderr)"
    done = subprocess.run([sys.executable, "-c", program, *tokens], capture_output=True, text=True, check=True)
    assert "Usage: raflora" in done.stdout
    assert not {"numpy", "grpc", "pydantic", "sqlalchemy", "cryptography", "torch"}.intersection(done.stderr.split())


def test_the_list_of_commands_has_the_first_line_of_each_help_page() -> None:
    for name, path in _import_paths(app).items():
        assert _summary_of(path) == app[name].help.splitlines()[0]
