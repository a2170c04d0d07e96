"""The lines of the status on training: the learning rate, the verdict, the warm start, changes and rollbacks."""

from collections.abc import Iterator

from rich.text import Text

from raflora.cli.support.formatting import NOTHING, counted, plain
from raflora.cli.watching.evaluation_screen import eval_loss, headline
from raflora.cli.watching.summary import describe_change, shows_verdict
from raflora.v1 import status_pb2

_CHANGES_SHOWN = 3
_KEPT_SHOWN = 12
_STYLES = {"improving": "green", "overfitting": "yellow", "unstable": "yellow", "unknown": "dim"}


def training_lines(status: status_pb2.FederationStatus) -> Iterator[Text]:
    """Yield the lines on training. There are none before the federation is initialized."""
    if not status.HasField("training"):
        return
    yield Text()
    yield Text(f"Learning rate: {status.learning_rate:.3g}{_place_in_schedule(status)}")
    if shows_verdict(status) and not status.verdict.never_evaluated:  # that comes first on the screen
        yield verdict_line(status.verdict, with_next_step=False)
    if status.HasField("warm_start"):
        yield Text(f"Warm start: {plain(status.warm_start.sentence)}", style="dim")
    yield from map(change_line, status.changes[-_CHANGES_SHOWN:])
    if status.last_round.round:
        earlier = "..., " if len(status.kept_rounds) > _KEPT_SHOWN else ""
        shown = status.kept_rounds[-_KEPT_SHOWN:]
        discarded = status.discarded_kept_rounds
        kept = ", ".join(f"{number} (discarded)" if number in discarded else str(number) for number in shown)
        yield Text(f"Rounds kept for `raflora rollback`: {earlier}{kept}", style="dim")


def _place_in_schedule(status: status_pb2.FederationStatus) -> str:
    if status.has_finished:
        return " in the last round"
    final = status.training.final_learning_rate
    return f", decaying to {final:.3g}" * (final < status.learning_rate)


def verdict_line(verdict: status_pb2.Verdict, *, with_next_step: bool = True) -> Text:
    """Render the verdict and the next step."""
    next_step = f". Next step: {plain(verdict.next_step)}" if verdict.next_step and with_next_step else ""
    style = "bold yellow" if verdict.never_evaluated else _STYLES.get(verdict.trend, "")
    return Text(f"Verdict: {plain(verdict.sentence)}{next_step}", style=style)


def initial_line(summary: status_pb2.RoundSummary) -> Text:
    """Render the evaluation of the initial adapter."""
    scores = (headline(summary), ("loss", eval_loss(summary)))
    return Text(f"Round 0, before training: {', '.join(f'{name} {v}' for name, v in scores if v != NOTHING)}", "dim")


def change_line(change: status_pb2.TrainingChange) -> Text:
    """Render a change of settings or a rollback."""
    return Text(plain(describe_change(change)), style="yellow" if change.automatic else "")


def describe_training(training: status_pb2.TrainingSettings) -> str:
    """Describe the settings of the coming rounds."""
    if training.round > training.num_rounds:
        return f"no round after round {training.round - 1} is planned; add some with `raflora set rounds.num_rounds=N`"
    is_flat = training.final_learning_rate == training.learning_rate
    decay = "" if is_flat else f", and round {training.num_rounds} at {training.final_learning_rate:.3g}"
    epochs = f"{training.local_epochs:.3g} {'epoch' if training.local_epochs == 1 else 'epochs'}"
    if training.epoch_parts > 1:
        epochs += f" on 1/{training.epoch_parts} of the records"
    length = counted(training.local_steps, "step") if training.local_steps else epochs
    return (
        f"round {training.round} of {training.num_rounds} trains at learning rate {training.learning_rate:.3g}{decay}; "
        f"{length} per round at batch size {training.batch_size}"
    )
