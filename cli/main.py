"""The `raflora` command line: dispatches to a command and turns errors into one line and an exit code.

Exit codes are the same for every command:

    0    success; for `raflora health`: serving
    1    failure; for `raflora health`: not healthy
    2    the command line, a settings file, the site's data or its model is invalid
    3    the peer rejected the request
    4    the peer cannot be reached
    130  interrupted with Ctrl-C

Commands are registered by import path and loaded on use, so `raflora status` never imports torch or SQLAlchemy.
"""

import atexit
import os
import sys
from collections.abc import Sequence

from cyclopts import App, CycloptsError, Group, MissingArgumentError, Parameter, UnusedCliTokensError
from rich.console import Console
from rich.text import Text

from raflora.cli.help_pages import asks_for_help, print_help
from raflora.cli.support.errors import ExitCode, error_message, exit_code_of
from raflora.cli.support.formatting import plain
from raflora.common.errors import RafloraError
from raflora.common.system.memory import skip_final_collection
from raflora.common.version import software_version

app = App(
    name="raflora",
    help="Federated LoRA fine-tuning across sites with heterogeneous GPUs.",
    version=software_version,
    default_parameter=Parameter(negative=()),
    result_action="return_value",
)

_START = Group.create_ordered("Everyday commands, in the order of use")
_MONITOR = Group.create_ordered("Monitor and evaluate")
_OPERATE = Group.create_ordered("Operate")
_PLAN = Group.create_ordered("Plan and simulate")
_HELP = Group.create_ordered("Reference")

# A command's help text is its docstring. The first group is that of cli/everyday.py.
app.command("raflora.cli.one_machine.demo:demo", group=_START, sort_key=1)
app.command("raflora.cli.joining.deidentify:deidentify", group=_START, sort_key=2)
app.command("raflora.cli.planning.plan:plan", group=_START, sort_key=3)
app.command("raflora.cli.setup.init_command:init", group=_START, sort_key=4)
app.command("raflora.cli.admin.site:app", name="site", group=_START, sort_key=5)
app.command("raflora.cli.run.coordinator:coordinator", group=_START, sort_key=6)
app.command("raflora.cli.run.worker:worker", group=_START, sort_key=7)
app.command("raflora.cli.watching.status:status", group=_START, sort_key=8)
app.command("raflora.cli.prediction.chat:chat", group=_START, sort_key=9)
app.command("raflora.cli.prediction.predict:predict", group=_START, sort_key=10)
app.command("raflora.cli.evidence.audit:audit", group=_START, sort_key=11)
app.command("raflora.cli.results.export:export", group=_START, sort_key=12)
app.command("raflora.cli.web.web:web", group=_MONITOR)
app.command("raflora.cli.watching.listings:data", group=_MONITOR)
app.command("raflora.cli.watching.listings:rounds", group=_MONITOR)
app.command("raflora.cli.watching.listings:clients", group=_MONITOR)
app.command("raflora.cli.watching.health:health", group=_MONITOR)
app.command("raflora.cli.diagnosis.doctor:doctor", group=_MONITOR)
app.command("raflora.cli.run.privacy:privacy", group=_MONITOR)
app.command("raflora.cli.run.delete_texts:delete_texts", group=_MONITOR)
app.command("raflora.cli.evidence.verify:verify", group=_MONITOR)
app.command("raflora.cli.run.personalize:personalize", alias="home", group=_MONITOR)
app.command("raflora.cli.results.evaluate:evaluate", group=_MONITOR)
app.command("raflora.cli.admin.operate:pause", group=_OPERATE)
app.command("raflora.cli.admin.operate:resume", group=_OPERATE)
app.command("raflora.cli.admin.operate:stop", group=_OPERATE)
app.command("raflora.cli.admin.operate:set_", name="set", group=_OPERATE)
app.command("raflora.cli.admin.operate:rollback", group=_OPERATE)
app.command("raflora.cli.admin.operate:close_round", group=_OPERATE)
app.command("raflora.cli.admin.operate:abort_round", group=_OPERATE)
app.command("raflora.cli.admin.operate:evict", group=_OPERATE)
app.command("raflora.cli.admin.operate:set_rank", group=_OPERATE)
app.command("raflora.cli.admin.access:app", name="access", group=_OPERATE)
app.command("raflora.cli.admin.backup:backup", group=_OPERATE)
app.command("raflora.cli.admin.backup:restore", group=_OPERATE)
app.command("raflora.cli.planning.probe:probe", group=_PLAN)
app.command("raflora.cli.setup.spec:spec", group=_PLAN)
app.command(
    "raflora.cli.one_machine.local:local", group=_PLAN, usage="Usage: raflora local FEDERATION WORKERS... [OPTIONS]"
)
app.command("raflora.cli.studies.simulate:simulate", group=_PLAN)
app.command("raflora.cli.studies.compare:compare", group=_PLAN)
app.command("raflora.cli.setup.digits:digits", group=_PLAN)
app.command("raflora.cli.manual:docs", group=_HELP)
app.command("raflora.cli.setup.config:app", name="config", group=_HELP)
app.command("raflora.cli.manual:template", group=_HELP)
app.command(lambda: print(software_version()), name="version", help="Print the version.", group=_HELP)
for _flag in ("--help", "--version"):
    app[_flag].group = _HELP


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. `arguments` defaults to `sys.argv[1:]`."""
    tokens = sys.argv[1:] if arguments is None else list(arguments)
    _never_fail_on_encoding()
    atexit.register(skip_final_collection)
    try:
        if asks_for_help(app, tokens):
            print_help(app, tokens)
            result = ExitCode.OK
        else:
            from raflora.common.settings import quiet_grpc_core  # noqa: PLC0415 - loads pydantic

            quiet_grpc_core()
            result = app(tokens, exit_on_error=False, print_error=False)
        sys.stdout.flush()
    except CycloptsError as error:
        return _report_error(_usage_message(error), ExitCode.USAGE)
    except RafloraError as error:
        return _report_error(error_message(error), exit_code_of(error))
    except BrokenPipeError:
        # The reader (head, less) has exited, so discard what the interpreter flushes at shutdown.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return ExitCode.FAILED
    except OSError as error:
        where = f"{error.filename}: " if error.filename else ""
        return _report_error(f"{where}{error.strerror or error}", ExitCode.FAILED)
    except EOFError:
        return _report_error("the input ended while a prompt was waiting for an answer", ExitCode.USAGE)
    except KeyboardInterrupt:
        return ExitCode.INTERRUPTED
    return result if isinstance(result, int) else ExitCode.OK


def _usage_message(error: CycloptsError) -> str:
    command = " ".join(("raflora", *(error.command_chain or ())))
    if isinstance(error, MissingArgumentError):
        missing = error.argument.name if error.argument else "an argument"
        return f"{command}: {missing}{' with a value' * missing.startswith('-')} is required; `{command} --help`"
    if isinstance(error, UnusedCliTokensError):
        words = " ".join(error.unused_tokens or ())
        return f"{command}: {words!r} is an unexpected argument; `{command} --help` lists the options"
    return f"{error} `{command} --help` lists the {'options' if error.command_chain else 'commands'}."


def _never_fail_on_encoding() -> None:
    # In a latin-1 terminal, a progress bar must print as question marks instead of raising.
    for stream in (sys.stdout, sys.stderr):
        if reconfigure := getattr(stream, "reconfigure", None):
            reconfigure(errors="replace")


def _report_error(message: str, code: ExitCode) -> int:
    console = Console(stderr=True, markup=False, highlight=False, emoji=False, soft_wrap=True)
    for line in message.splitlines() or [""]:
        console.print(Text(plain(line), style="red"))
    return code


if __name__ == "__main__":
    sys.exit(main())
