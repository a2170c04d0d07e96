"""Operator commands: pause, resume, stop, close-round, abort-round, evict, set-rank, set and rollback.

Each command makes one AdminService call and prints the resulting state of the federation.
"""

from typing import Annotated, Any

from cyclopts import Parameter
from cyclopts.types import UInt32

from raflora.cli.support.connection import Connection, admin_stub
from raflora.cli.support.formatting import plain
from raflora.cli.support.output import Format, hint, print_json
from raflora.cli.watching.training_screen import describe_training
from raflora.common.errors import ConfigError
from raflora.v1 import admin_pb2


async def pause(*, connection: Connection = Connection()) -> None:
    """Stop opening new rounds; the open round continues."""
    async with admin_stub(connection) as stub:
        _print(await stub.Pause(admin_pb2.PauseRequest(), timeout=connection.timeout_seconds))


async def resume(*, connection: Connection = Connection()) -> None:
    """Resume a paused or stopped federation, or start round 1 without waiting for invited sites."""
    async with admin_stub(connection) as stub:
        _print(await stub.Resume(admin_pb2.ResumeRequest(), timeout=connection.timeout_seconds))


async def stop(*, format: Format = "table", connection: Connection = Connection()) -> None:
    """End the run after its current round.

    That round is evaluated, the answers are scored and each site makes its own model, as at any other end. Keep the
    coordinator and the workers running until then. `raflora resume` takes the stop back.
    """
    async with admin_stub(connection) as stub:
        answer = await stub.Stop(admin_pb2.StopRequest(), timeout=connection.timeout_seconds)
    if format == "json":
        print_json(answer)
        return
    if not answer.has_finished:
        print(f"the run ends after round {answer.last_round}; keep the coordinator and the workers running until then")
    _print(answer)


async def close_round(round: UInt32, /, *, connection: Connection = Connection()) -> None:
    """Close the open round now, with the updates received so far."""
    request = admin_pb2.CloseRoundRequest(round=round)
    async with admin_stub(connection) as stub:
        _print(await stub.CloseRound(request, timeout=connection.timeout_seconds))


async def abort_round(round: UInt32, /, *, connection: Connection = Connection()) -> None:
    """Discard the updates of the open round and restart it."""
    request = admin_pb2.AbortRoundRequest(round=round)
    async with admin_stub(connection) as stub:
        _print(await stub.AbortRound(request, timeout=connection.timeout_seconds))


async def evict(
    client_id: str,
    /,
    *,
    reason: Annotated[str, Parameter(help="The reason to record for the eviction.")] = "",
    connection: Connection = Connection(),
) -> None:
    """Evict a client and drop its update for the open round."""
    request = admin_pb2.EvictClientRequest(client_id=client_id, reason=reason)
    async with admin_stub(connection) as stub:
        _print(await stub.EvictClient(request, timeout=connection.timeout_seconds))


async def set_rank(client_id: str, lora_rank: UInt32, /, *, connection: Connection = Connection()) -> None:
    """Change a client's rank, starting with the next round."""
    request = admin_pb2.SetClientRankRequest(client_id=client_id, lora_rank=lora_rank)
    async with admin_stub(connection) as stub:
        _print(await stub.SetClientRank(request, timeout=connection.timeout_seconds))


async def set_(*settings: str, format: Format = "table", connection: Connection = Connection()) -> None:
    """Change training settings, starting with the next round.

    SETTINGS are KEY=VALUE pairs, as in `raflora set training.learning_rate=3e-3`. The keys are rounds.passes,
    rounds.num_rounds, rounds.finish_in and, under training., learning_rate, decay, final_fraction, local_steps,
    local_epochs and batch_size. The next round trains at a new learning rate, which then decays. Leave the settings
    file as it is: the journal keeps the change.
    """
    request = admin_pb2.SetTrainingRequest(settings=_pairs(settings))
    async with admin_stub(connection) as stub:
        answer = await stub.SetTraining(request, timeout=connection.timeout_seconds)
    _print_change(answer, format, "nothing changed: the settings already have these values")
    if answer.warning:
        hint(f"warning: {plain(answer.warning)}")


async def rollback(round: UInt32, /, *, format: Format = "table", connection: Connection = Connection()) -> None:
    """Go on from the adapter of an earlier round.

    The later rounds stay in the history as discarded, and as many rounds are added, unless a site has a privacy budget.
    The open round starts again. `raflora status` lists the rounds whose adapters are kept.
    """
    request = admin_pb2.RollBackRequest(round=round)
    async with admin_stub(connection) as stub:
        answer = await stub.RollBack(request, timeout=connection.long_timeout_seconds)
    _print_change(answer, format, f"nothing changed: the adapter of round {round} is the global adapter")


def _print(answer: Any) -> None:
    """Print the explanation that every AdminService response has."""
    print(plain(answer.explanation) or "done")


def _pairs(settings: tuple[str, ...]) -> dict[str, str]:
    pairs: dict[str, str] = {}
    for setting in settings or ("",):
        key, equals, value = (part.strip() for part in plain(setting).partition("="))
        if not (key and equals and value):
            raise ConfigError(f"raflora set: {plain(setting)!r}; expected KEY=VALUE, as in training.learning_rate=3e-3")
        if key in pairs:
            raise ConfigError(f"raflora set: {key} is given twice")
        pairs[key] = value.strip("\"'")
    return pairs


def _print_change(
    answer: admin_pb2.SetTrainingResponse | admin_pb2.RollBackResponse, format: Format, unchanged: str
) -> None:
    if format == "json":
        print_json(answer)
        return
    print(plain(answer.change.sentence) or unchanged)
    print(describe_training(answer.training))
    print(plain(answer.explanation))
