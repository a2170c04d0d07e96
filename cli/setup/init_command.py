"""`raflora init`. This file imports little, so that the help appears at once."""

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from cyclopts.types import UInt16

from raflora.cli.results.risks import Accept
from raflora.cli.setup.init_options import FinishIn, FromAdapter, ModelOptions, UpdateOptions
from raflora.common.text.durations import NO_LIMIT


def init(
    folder: Annotated[Path, Parameter(help="A new folder for the federation.")],
    /,
    *,
    name: Annotated[
        tuple[str, ...],
        Parameter(help="Host name that workers use to reach the coordinator. Repeatable, preferred first."),
    ] = (),
    federation: Annotated[str, Parameter(help="Name of the federation. Default: the name of FOLDER.")] = "",
    port: Annotated[UInt16, Parameter(help="Port that the coordinator listens on.")] = 7070,
    if_missing: Annotated[bool, Parameter(help="Create only the parts that do not exist yet.")] = False,
    ask: Annotated[bool, Parameter(help="Prompt for the base model, the task and secure aggregation.")] = False,
    from_adapter: FromAdapter = None,
    accept: Accept = (),
    finish_in: FinishIn = NO_LIMIT,
    updates: UpdateOptions = UpdateOptions(),
    subject: ModelOptions = ModelOptions(),
) -> None:
    """Create a federation: its settings and certificates.

    Writes a certificate authority (CA), the operator's identity and federation.toml to FOLDER. Existing files are never
    overwritten. Keep FOLDER/authority private: anyone who can read it can issue certificates for the federation.
    """
    options = dict(locals())
    from raflora.cli.setup.init import create_federation  # noqa: PLC0415 - imports most of the coordinator

    create_federation(**options)
