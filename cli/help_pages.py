"""The help pages: the everyday commands and options, or with `--all` every one."""

import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from cyclopts import App
from cyclopts.command_spec import CommandSpec
from cyclopts.help import DefaultFormatter, HelpEntry, HelpPanel
from rich.console import Console, ConsoleOptions
from rich.text import Text

from raflora.cli import everyday

ALL = "--all"
_EMPTY_DEFAULTS = ("()", '""', "False")
_MORE_COMMANDS = (
    "A guide from a file of chats to a model:  raflora docs language-models\n"
    "If something does not work:               raflora doctor\n"
    f"All commands:                             raflora --help {ALL}"
)


class _Formatter(DefaultFormatter):
    """A help formatter that prints only some of a panel's entries."""

    def __init__(self, is_shown: Callable[[HelpEntry], bool], import_paths: Mapping[str, str]) -> None:
        super().__init__()
        self._is_shown = is_shown
        self._import_paths = import_paths  # of the commands that are not loaded, by name

    def __call__(self, console: Console, options: ConsoleOptions, panel: HelpPanel) -> None:
        entries = [
            self._with_summary(_without_empty_default(entry)) for entry in panel.entries if self._is_shown(entry)
        ]
        if entries:
            super().__call__(console, options, panel.copy(entries=entries))

    def _with_summary(self, entry: HelpEntry) -> HelpEntry:
        path = self._import_paths.get(entry.names[0]) if entry.names else None
        return entry.copy(description=Text(_summary_of(path))) if path else entry


def asks_for_help(app: App, tokens: Sequence[str]) -> bool:
    """Return whether a command line asks for a help page. Without a command, it does."""
    options = tokens[: tokens.index("--")] if "--" in tokens else tokens
    return list(tokens) in ([], [ALL], ["site"]) or any(flag in options for flag in app.help_flags)


def print_help(app: App, tokens: Sequence[str]) -> None:
    """Print the help page of the command that the tokens name."""
    chain, apps, _ = app.parse_commands([token for token in tokens if token not in (ALL, *app.help_flags)])
    if chain:
        apps[-1].resolved_commands()  # a list of commands shows their summaries
    name = " ".join(chain)
    is_shown, footer = _selection(name, apps[-1], shows_all=ALL in tokens)
    app.help_formatter = _Formatter(is_shown, {} if chain else _import_paths(app))
    app.help_print(chain)
    if footer:
        print(footer)


def _selection(name: str, command: App, *, shows_all: bool) -> tuple[Callable[[HelpEntry], bool], str]:
    """Return which entries a page shows, and the lines that lead to the others."""
    if shows_all or (name and name not in everyday.COMMANDS):
        return lambda _: True, ""
    if not name:
        commands = {each.split()[0] for each in everyday.COMMANDS}
        return lambda entry: not commands.isdisjoint(entry.names), _MORE_COMMANDS
    options = set(everyday.COMMANDS[name])
    arguments = command.assemble_argument_collection()
    num_others = sum(each.show and each.name.startswith("-") and each.name not in options for each in arguments)
    footer = f"All options ({num_others} more): raflora {name} --help {ALL}" if num_others else ""
    return lambda entry: bool(entry.positional_label) or not options.isdisjoint(entry.names), footer


def _without_empty_default(entry: HelpEntry) -> HelpEntry:
    return entry.copy(default=None) if entry.default in _EMPTY_DEFAULTS else entry


def _import_paths(app: App) -> dict[str, str]:
    return {name: spec.import_path for name, spec in app._commands.items() if isinstance(spec, CommandSpec)}


def _summary_of(import_path: str) -> str:
    """Read the first line of a command's help from its source. Importing all commands would take seconds."""
    module, _, name = import_path.partition(":")
    source = Path(__file__).parents[1].joinpath(*module.split(".")[1:]).with_suffix(".py").read_text(encoding="utf-8")
    found = re.search(
        rf'^(?:(?:async )?def {name}\(.*?:\n    """|{name} = App\(.*?help=")([^\n"]*)', source, re.M | re.S
    )
    return found[1] if found else ""
