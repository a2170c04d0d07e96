"""The findings on an adapter that a person can accept, and the flag for that."""

from typing import Annotated, Literal

from cyclopts import Parameter

Risk = Literal["leakage", "withdrawn", "no-budget", "untested"]
Accept = Annotated[
    tuple[Risk, ...],
    Parameter(help="Pass the weights on despite this finding, which otherwise stops the command. Repeatable."),
]
