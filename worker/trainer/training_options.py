"""How a site runs a training plan, and what comes of it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raflora.common.recipe.cursor import RoundBlocks
from raflora.worker.trainer.checkpoint_files import CheckpointFiles
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS, Group
from raflora.worker.trainer.flashcard_deck import Deck
from raflora.worker.trainer.replay_term import Conversations
from raflora.worker.trainer.time_limit import StopInTime


@dataclass(frozen=True)
class WorkOutcome:
    """The metrics and duration of a round of local training or evaluation."""

    metrics: Mapping[str, float]
    seconds: float
    tempered_losses: tuple[float, ...] = ()  # of a classifier's evaluation: the mean loss at each of TEMPERATURES
    num_labels: int = 0  # behind `tempered_losses`


@dataclass(frozen=True)
class Pruning:
    """HetLoRA's regularizer, which pushes weak trailing directions toward zero so that they can be pruned.

    The loss term is penalty * sum over modules of ||lora_B[:, t:]||_F ||lora_A[t:]||_F, with t = floor(share * rank).
    If t = 0, there is no rank to shrink to, and the term is omitted.
    """

    share: float  # fraction of its rank to which a client may shrink
    penalty: float


@dataclass(frozen=True)
class TrainingOptions:
    """How a site runs a plan. DP-SGD reads only the first two fields and the last."""

    # The number of examples that fit in memory at once; None: all. A step takes several passes if they are fewer
    # than its batch, so the gradient is the same on every machine.
    memory_batch: int | None = None
    group: Group = SINGLE_PROCESS  # each of its processes trains, and computes its part of each batch
    blocks: RoundBlocks | None = None  # train once on these, in their order
    decays: bool = False  # the learning rate falls linearly to zero after the warmup
    pruning: Pruning | None = None  # train_loss includes its regularizer
    replay: Conversations | None = None
    flashcards: Deck | None = None
    shares_tokens: bool = False  # see packing.py; a probe repeats one example, and must measure the worst case
    class_counts: Sequence[int] = ()  # saves counting the labels for the logit adjustment
    stop: StopInTime | None = None
    checkpoints: CheckpointFiles | None = None
