"""Maps an error to a one-line message with advice and to a stable exit code.

The exit codes are documented in cli/main.py. Only RafloraError and its subclasses are handled here.
"""

from collections.abc import Mapping
from enum import IntEnum

from raflora.common.errors import (
    ConfigError,
    CorruptStore,
    CorruptTransfer,
    DatabaseAway,
    NothingPublished,
    NotUnderstood,
    OnStandby,
    RafloraError,
    StaleRound,
    StateInUse,
    StorageFailed,
    StoreAway,
    TooBusy,
    Unavailable,
    UnknownClient,
    WrongRank,
)


class ExitCode(IntEnum):
    """Exit codes that scripts can rely on."""

    OK = 0
    FAILED = 1
    USAGE = 2
    REFUSED = 3
    UNREACHABLE = 4
    INTERRUPTED = 130  # the shell's convention for Ctrl-C: 128 + SIGINT


class Failed(RafloraError):
    """The command failed for a reason other than a rejected request."""

    reason = "failed"


_ADVICE: Mapping[type[RafloraError], str] = {
    Unavailable: (
        "is the coordinator running there? Name it with --identity FOLDER, --coordinator HOST:PORT or "
        "RAFLORA_COORDINATOR"
    ),
    OnStandby: (
        "pass the other coordinator, or all of them separated by commas: --coordinator HOST:PORT. If you did, "
        "the leader is not responding: try again in 15 s, when this standby may have taken over"
    ),
    NotUnderstood: "set another address with --coordinator HOST:PORT or RAFLORA_COORDINATOR",
    DatabaseAway: "start it, or correct store.journal",
    NothingPublished: "`raflora status` shows what the federation is waiting for",
    StaleRound: "`raflora status` shows the open round",
    UnknownClient: "`raflora clients` lists them",
    WrongRank: "choose a rank in that range",
    TooBusy: "try again in a minute",
    StoreAway: "then run the command again",
    CorruptTransfer: "run the command again",
}


_OF_THIS_SITE = ("data_error", "model_error")  # reasons caused by this worker's own settings


def exit_code_of(error: RafloraError) -> ExitCode:
    """Return the exit code for an error."""
    match error:
        case ConfigError() | StateInUse():
            return ExitCode.USAGE
        case _ if error.reason in _OF_THIS_SITE or getattr(error, "word", "") in _OF_THIS_SITE:
            return ExitCode.USAGE
        case Unavailable() | StoreAway():
            return ExitCode.UNREACHABLE
        case Failed() | CorruptTransfer() | CorruptStore() | StorageFailed():
            return ExitCode.FAILED
        case _ if error.reason == RafloraError.reason:
            return ExitCode.FAILED
        case _:
            return ExitCode.REFUSED


def error_message(error: RafloraError) -> str:
    """Return the error's message, followed by advice if there is any."""
    what = str(error) or error.reason
    advice = _ADVICE.get(type(error))
    return f"{what}; {advice}" if advice else what
