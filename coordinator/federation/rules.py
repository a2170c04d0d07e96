"""The rules of a federation as immutable values: what the state machine needs of the settings."""

from dataclasses import dataclass
from enum import StrEnum
from math import ceil

from raflora.common.modes import Protection
from raflora.common.recipe.versions import FOURTH
from raflora.coordinator.federation.schedule import Training


class RankPolicy(StrEnum):
    """How a client's LoRA rank is chosen. The rank never exceeds the client's declared maximum or the global rank."""

    DECLARED = "declared"  # the client's own max_rank
    TABLE = "table"  # the operator's table of client-id patterns
    CYCLE = "cycle"  # the operator's levels in the order of joining, for heterogeneous ranks on identical machines
    HARDWARE = "hardware"  # the operator's largest level that fits the client's measured memory


def part_of(share: float, count: int) -> int:
    """Return a fraction of a count, rounded up to whole clients."""
    # Round first: in floating point, 0.07 * 100 is 7.000000000000001, which must not become 8.
    return ceil(round(share * count, 9))


@dataclass(frozen=True)
class StoppingRules:
    """The rules for selecting the best adapter and for early stopping."""

    metric: str = ""  # empty: no metric is tracked
    is_larger_better: bool = True
    is_central: bool = False  # use the evaluators' metrics instead of the clients' example-weighted mean
    min_delta: float = 0.0  # an improvement must exceed this margin
    patience: int = 0  # evaluations without an improvement before stopping; 0: never stop early
    tie_metric: str = ""  # breaks ties, lower is better; empty: the earlier adapter wins
    fallback_metric: str = ""  # is minimized instead, until `metric` is measured for the first time
    second_metric: str = ""  # a share; a later adapter also becomes the best one unless this has fallen


@dataclass(frozen=True)
class Recovery:
    """The rules for rolling back automatically when training diverges."""

    max_rollbacks: int  # in a row, after which the federation pauses
    usual_learning_rate: float | None = None
    clips_updates: bool = False  # aggregation.max_change is set; otherwise one site can move the aggregate at will


@dataclass(frozen=True)
class Timing:
    """The rules for slow sites; see transitions/deadlines.py. 0 turns each of them off."""

    max_wait_seconds: float
    finish_in_seconds: float


@dataclass(frozen=True)
class Planning:
    """The rules for deriving the rounds from `Training.passes`; see transitions/planning.py."""

    epoch_parts: int
    spaces_evaluations: bool  # `rounds.evaluate_every` is not set
    min_blocks: int = int(FOURTH.min_round_blocks)  # per round, at the largest site
    overhead_share: float = FOURTH.overhead_share
    skips_small_sites: bool = False
    min_records: int | None = None  # per round, at all sites together
    max_passes: float | None = None  # up to which transitions/extension.py raises the passes
    trains_until_learned: bool = False  # common/recipe/chat.py applies


@dataclass(frozen=True)
class Rules:
    """The operator's rules for rounds, ranks and stopping. Rules that the manifest does not freeze may change."""

    num_rounds: int
    global_rank: int
    seed: int
    min_clients: int
    fraction: float  # of the active clients that are selected for a round
    quorum: float  # a fraction of the cohort if at most 1, otherwise a count
    round_deadline_seconds: float
    lease_ttl_seconds: float
    evaluate_every: int  # in rounds; 0: never
    max_failures: int = 2  # per client and round
    max_attempts: int = 3  # per round, after which the federation pauses
    max_clients: int = 10_000  # over the federation's lifetime
    rank_policy: RankPolicy = RankPolicy.DECLARED
    rank_table: tuple[tuple[str, int], ...] = ()  # (client-id pattern, rank), first match wins
    rank_levels: tuple[int, ...] = ()  # for the cycle and hardware policies
    memory_share: float = 0.9  # for the hardware policy: the fraction of a client's memory that a step may use
    stopping: StoppingRules = StoppingRules()
    rejoin_seconds: float = 0.0  # how long a round waits after a stall for the previous round's clients
    masks_updates: bool = False  # secure aggregation: a round goes through the steps of `MaskedStep`
    trains_core: bool = False  # every client trains the same core matrices, at the global rank
    exchanges_statistics: bool = False  # the head is computed from the clients' statistics
    min_organisations: int = 0  # in a secure sum, and per rank with `caps_rare_ranks`; 0 if no rule counts them
    has_momentum: bool = False  # server momentum: a round also reads the adapter before the latest one
    first_round_seconds: float = 0.0  # how long round 1 waits for invited sites
    continues_schedule: bool = False  # added rounds continue from the current learning rate
    is_warm: bool = False  # the initial adapter is already trained
    recovery: Recovery | None = None
    training: Training | None = None  # the initial settings; set only if another of these rules needs them
    caps_rare_ranks: bool = False  # no client trains a rank whose secure sum could not be unmasked
    sums_reports: bool = False  # an evaluation also goes through the steps of `MaskedStep`
    epsilon: float | None = None  # proposed by a private federation, in which every task is a noised sum
    head_queries: tuple[str, ...] = ()  # its head takes one exchange for each of these
    has_data_bases: bool = False  # any `Head` of a stored federation lists the senders of its basis sketches
    timing: Timing | None = None
    planning: Planning | None = None
    scores_answers: bool = False  # see transitions/audits.py
    is_migrated: bool = False  # the federation began under rules that are gone, and now follows today's

    @property
    def max_wait_seconds(self) -> float:
        """How long after its deadline a round waits for a client that is making progress."""
        return self.timing.max_wait_seconds if self.timing else 0.0

    @property
    def finish_in_seconds(self) -> float:
        """The time for all rounds, or 0 if it is not limited."""
        return self.timing.finish_in_seconds if self.timing else 0.0

    @property
    def protection(self) -> Protection:
        """What the coordinator sees of a site's updates."""
        return Protection.of(is_masked=self.masks_updates, is_noised=bool(self.epsilon))

    def quorum_of(self, cohort: int) -> int:
        """Return the number of updates that a round with this cohort size needs.

        Evicted clients leave the cohort. A count of up to `min_clients`, the smallest size at which a round opens, is
        not reduced when that happens, so that one of two sites cannot determine the next adapter alone.
        """
        if self.quorum <= 1:
            return max(1, part_of(self.quorum, cohort))
        return min(int(self.quorum), max(cohort, self.min_clients))
