"""`raflora set` and `raflora rollback`: change the training of a running federation."""

import sys

from cyclopts.types import UInt32

from raflora.cli.support.connection import Connection
from raflora.cli.support.formatting import plain
from raflora.cli.support.output import Format, print_json
from raflora.cli.watching.training_screen import describe_training
from raflora.common.errors import ConfigError
from raflora.common.transport.connection import reach
from raflora.v1 import admin_pb2, admin_pb2_grpc


async def set_(*settings: str, format: Format = "table", connection: Connection = Connection()) -> None:
    """Change training settings, starting with the next round.

    SETTINGS are KEY=VALUE pairs, as in `raflora set training.learning_rate=3e-3`. The keys are rounds.passes,
    rounds.num_rounds, rounds.finish_in and, under training., learning_rate, decay, final_fraction, local_steps,
    local_epochs and batch_size. The next round trains at a new learning rate, which then decays. Leave the settings
    file as it is: the journal keeps the change.
    """
    request = admin_pb2.SetTrainingRequest(settings=_pairs(settings))
    async with reach(connection) as channel:
        answer = await admin_pb2_grpc.AdminServiceStub(channel).SetTraining(request, timeout=connection.timeout_seconds)
    _print(answer, format, "nothing changed: the settings already have these values")
    if answer.warning:
        print(f"warning: {plain(answer.warning)}", file=sys.stderr)


async def rollback(round: UInt32, /, *, format: Format = "table", connection: Connection = Connection()) -> None:
    """Go on from the adapter of an earlier round.

    The later rounds stay in the history as discarded, and as many rounds are added, unless a site has a privacy budget.
    The open round starts again. `raflora status` lists the rounds whose adapters are kept.
    """
    request = admin_pb2.RollBackRequest(round=round)
    async with reach(connection) as channel:
        answer = await admin_pb2_grpc.AdminServiceStub(channel).RollBack(
            request, timeout=connection.long_timeout_seconds
        )
    _print(answer, format, f"nothing changed: the adapter of round {round} is the global adapter")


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


def _print(answer: admin_pb2.SetTrainingResponse | admin_pb2.RollBackResponse, format: Format, unchanged: str) -> None:
    if format == "json":
        print_json(answer)
        return
    print(plain(answer.change.sentence) or unchanged)
    print(describe_training(answer.training))
    print(plain(answer.explanation))
