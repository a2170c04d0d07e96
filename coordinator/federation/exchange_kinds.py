"""The two kinds of exchange, which give a closed-form head or the initial adapter's bases, and the words for each."""

from dataclasses import dataclass


@dataclass(frozen=True)
class ExchangeKind:
    """What messages say of an exchange."""

    result: str
    uploads: str
    one: str  # one site's upload, in short
    many: str
    second_sum: str  # why it is not repeated securely without a removed site
    instead: str  # what the federation then does
    repeated: str  # what it does without secure aggregation
    exposure: str = ""  # what it reveals even in a secure sum


HEAD = ExchangeKind(
    result="head",
    uploads="head statistics",
    one="statistics",
    many="statistics",
    second_sum="a second secure sum of head statistics would reveal those of the removed site",
    instead="the head is trained with the adapter",
    repeated="the head is computed again from the other sites' statistics",
)
BASES = ExchangeKind(
    result="bases",
    uploads="basis sketches",
    one="sketch",
    many="sketches",
    second_sum="a second secure sum of basis sketches could reveal a site's own",
    instead="the bases start at random",
    repeated="the bases are estimated again from the other sites' sketches",
    exposure="The basis sketches showed the coordinator most words of up to 256 records per site.",
)
