"""What an aggregation method, and masks, demand of the other settings of a federation."""

from raflora.common.errors import ConfigError
from raflora.common.secure_aggregation.roster import MIN_BATCHES, largest_roster
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.methods import make_method
from raflora.coordinator.config import CoordinatorConfig, RanksConfig
from raflora.coordinator.manifest import rules_of

_SUMS = ("raflora-factors", "core")  # the methods that need no more of a round than sums


def check_download(download: str, method: MethodOptions) -> None:
    """Raises ConfigError if this method has no use for clients that hold the whole adapter."""
    if download == "whole" and not make_method(method).averages_changes:
        raise ConfigError(
            f'adapter.download = "whole": {method.name} would average away what clients hold above their ranks; '
            'set it to "slice", or aggregation.method to raflora'
        )


def check_core(download: str, method: MethodOptions) -> None:
    """Raises ConfigError if no core can be trained beside the slices."""
    if download != "whole":
        raise ConfigError(
            "adapter.core: it mixes all directions of the global adapter, and clients get their slices alone; "
            'set adapter.download to "whole"'
        )
    if make_method(method).merge_taught is None:
        raise ConfigError(f"adapter.core: {method.name} cannot merge it; leave it out, or choose the method raflora")


def check_ranks(config: CoordinatorConfig) -> None:
    """Raises ConfigError for a rule on ranks where nobody has one of its own."""
    if make_method(config.aggregation.options).trains_core and config.ranks != RanksConfig():
        raise ConfigError(
            f"ranks.policy {config.ranks.policy.value}: with aggregation.method {config.aggregation.method} every site "
            "trains the same, whatever its GPU; leave [ranks] out"
        )


def check_masked(config: CoordinatorConfig) -> None:
    """Raises ConfigError for what a coordinator that sees no update cannot do."""
    fewest, rounds = config.aggregation.min_organisations, config.rounds
    if config.aggregation.method not in _SUMS:
        raise ConfigError(
            f"aggregation.masked: {config.aggregation.method} needs each update for itself; "
            f"with masks, aggregation.method is {' or '.join(_SUMS)}"
        )
    if rules_of(config).quorum_of(rounds.min_clients) < fewest:
        raise ConfigError(
            f"aggregation.masked: a sum needs {fewest} organisations (aggregation.min_organisations), but a round may "
            f"close with fewer updates; rounds.min_clients is {rounds.min_clients} and rounds.quorum {rounds.quorum:g}"
        )
    if rounds.min_clients > (most := largest_roster(1)):
        raise ConfigError(f"rounds.min_clients {rounds.min_clients}: a masked sum has {most} sites at most")
    if 0 < config.training.local_steps < MIN_BATCHES:
        raise ConfigError(
            f"training.local_steps {config.training.local_steps}: after so few steps single updates can be read out of "
            f"their sum; a masked round needs {MIN_BATCHES} or more"
        )
    if config.training.local_steps == 0 and config.training.local_epochs < 1:
        raise ConfigError(
            f"training.local_epochs {config.training.local_epochs:g}: out of the sum of so short trainings single "
            "updates can be read; a masked round needs a whole epoch, or training.local_steps"
        )
    if config.limits.max_partition_norm is not None:
        raise ConfigError("limits.max_partition_norm: nobody sees the norm of a masked update; leave it out")
