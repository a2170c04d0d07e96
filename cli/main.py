"""The `raflora` command: finds the verb, and turns errors into one line and an exit code.

Exit codes, the same for every verb:

    0    done; for `raflora health`: serving
    1    failed; for `raflora health`: not healthy
    2    the command line or a settings file is wrong
    3    the other side refused
    4    the other side cannot be reached
    130  interrupted with Ctrl-C

Verbs are named by import path and loaded when they are called: `raflora status` never imports torch or SQL.
"""

import os
import sys
from collections.abc import Iterable, Sequence

from cyclopts import App, CycloptsError, Group, MissingArgumentError, Parameter, UnusedCliTokensError
from rich.console import Console
from rich.text import Text

from raflora.cli.support.errors import ExitCode, exit_code_of, sentence_of
from raflora.cli.support.formatting import plain
from raflora.common.errors import RafloraError
from raflora.common.settings import quiet_grpc_core
from raflora.common.version import software_version

app = App(
    name="raflora",
    help="Fine-tune one model across sites with unequal GPUs: federated LoRA that keeps its ranks alive.",
    version=software_version,
    default_parameter=Parameter(negative=()),
    result_action="return_value",
)

_RUN = Group.create_ordered("Run")
_LOOK = Group.create_ordered("Look")
_OPERATE = Group.create_ordered("Operate")
_SET_UP = Group.create_ordered("Set up")

# One line a verb; its help is its docstring.
app.command("raflora.cli.one_machine.demo:demo", group=_RUN)
app.command(
    "raflora.cli.one_machine.local:local", group=_RUN, usage="Usage: raflora local FEDERATION WORKERS... [OPTIONS]"
)
app.command("raflora.cli.studies.simulate:simulate", group=_RUN)
app.command("raflora.cli.studies.compare:compare", group=_RUN)
app.command("raflora.cli.run.coordinator:coordinator", group=_RUN)
app.command("raflora.cli.run.worker:worker", group=_RUN)
app.command("raflora.cli.watching.status:status", group=_LOOK)
app.command("raflora.cli.web.web:web", group=_LOOK)
app.command("raflora.cli.watching.rounds:rounds", group=_LOOK)
app.command("raflora.cli.watching.clients:clients", group=_LOOK)
app.command("raflora.cli.watching.health:health", group=_LOOK)
app.command("raflora.cli.diagnosis.doctor:doctor", group=_LOOK)
app.command("raflora.cli.run.privacy:privacy", group=_LOOK)
app.command("raflora.cli.manual:docs", group=_LOOK)
app.command("raflora.cli.run.personalize:personalize", alias="home", group=_LOOK)
app.command("raflora.cli.results.export:export", group=_LOOK)
app.command("raflora.cli.results.evaluate:evaluate", group=_LOOK)
app.command("raflora.cli.admin.operate:pause", group=_OPERATE)
app.command("raflora.cli.admin.operate:resume", group=_OPERATE)
app.command("raflora.cli.admin.operate:close_round", group=_OPERATE)
app.command("raflora.cli.admin.operate:abort_round", group=_OPERATE)
app.command("raflora.cli.admin.operate:evict", group=_OPERATE)
app.command("raflora.cli.admin.operate:set_rank", group=_OPERATE)
app.command("raflora.cli.admin.backup:backup", group=_OPERATE)
app.command("raflora.cli.admin.backup:restore", group=_OPERATE)
app.command("raflora.cli.setup.init:init", group=_SET_UP)
app.command("raflora.cli.admin.site:app", name="site", group=_SET_UP)
app.command("raflora.cli.admin.access:app", name="access", group=_SET_UP)
app.command("raflora.cli.setup.spec:spec", group=_SET_UP)
app.command("raflora.cli.planning.plan:plan", group=_SET_UP)
app.command("raflora.cli.planning.probe:probe", group=_SET_UP)
app.command("raflora.cli.setup.digits:digits", group=_SET_UP)
app.command("raflora.cli.setup.config:app", name="config", group=_SET_UP)
app.command("raflora.cli.version:show_version", name="version", group=_SET_UP)


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs one verb and returns its exit code; `arguments` are the process's own unless given."""
    tokens = sys.argv[1:] if arguments is None else list(arguments)
    _never_fail_on_encoding()
    quiet_grpc_core()
    try:
        if not tokens or tokens[0] in app.help_flags:
            app.resolved_commands()  # the list of verbs shows a sentence of each, so all are loaded
        result = app(tokens, exit_on_error=False, print_error=False)
        sys.stdout.flush()
    except MissingArgumentError as error:
        verb, missing = " ".join(error.command_chain or ()), error.argument.name if error.argument else "an argument"
        value = " with a value" if missing.startswith("-") else ""
        return _complain(f"raflora {verb}: {missing}{value} is required; `raflora {verb} --help`", ExitCode.USAGE)
    except UnusedCliTokensError as error:
        verb, words = " ".join(error.command_chain or ()), " ".join(error.unused_tokens or ())
        said = f"raflora {verb}: {words!r} stands there without a flag; `raflora {verb} --help` lists them"
        return _complain(said, ExitCode.USAGE)
    except CycloptsError as error:
        verb = " ".join(error.command_chain or ())
        more = f"`raflora {verb} --help` shows what it takes." if verb else "`raflora --help` lists the verbs."
        return _complain(f"{error} {more}", ExitCode.USAGE)
    except RafloraError as error:
        return _complain(sentence_of(error), exit_code_of(error))
    except BrokenPipeError:
        # The reader (head, less) has gone; what the interpreter still flushes at exit goes nowhere.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return ExitCode.FAILED
    except OSError as error:
        where = f"{error.filename}: " if error.filename else ""
        return _complain(f"{where}{error.strerror or error}", ExitCode.FAILED)
    except EOFError:
        return _complain("the input ended where an answer was asked for", ExitCode.USAGE)
    except KeyboardInterrupt:
        return ExitCode.INTERRUPTED
    return result if isinstance(result, int) else ExitCode.OK


def _never_fail_on_encoding() -> None:
    # A bar drawn in a latin-1 terminal must come out as question marks, not as a traceback.
    for stream in (sys.stdout, sys.stderr):
        reconfigure = getattr(stream, "reconfigure", None)
        if reconfigure is not None:
            reconfigure(errors="replace")


def _complain(sentence: str, code: ExitCode) -> int:
    lines: Iterable[str] = sentence.splitlines() or [""]
    console = Console(stderr=True, markup=False, highlight=False, emoji=False, soft_wrap=True)
    for line in lines:
        console.print(Text(plain(line), style="red"))
    return code


if __name__ == "__main__":
    sys.exit(main())
