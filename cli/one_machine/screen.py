"""The display of a local federation: permanent lines and, on a terminal, a live region below them.

Without a terminal (in a pipe or a CI log) there is no live region, and the energy bars follow each round on one line.
"""

from collections.abc import Sequence
from pathlib import Path

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from raflora.cli.support.formatting import NOTHING, counted, human_seconds, plain, rank_range
from raflora.cli.support.output import LiveScreen
from raflora.cli.watching.evaluation_screen import central_line, eval_loss, headline
from raflora.cli.watching.screens import Partitions, energy_bar, energy_bars, joined_line, phase_name
from raflora.cli.watching.training_screen import change_line
from raflora.common.text.formatting import human_bytes
from raflora.coordinator.aggregation.clipping import describe_change
from raflora.v1 import status_pb2

_PROGRESS_WIDTH = 30
BARS_WIDTH = 30
_SHORT_BAR_WIDTH = 8
_PER_SECOND = 8


class LocalScreen(LiveScreen):
    """The display of a federation's progress. Use it as a context manager to restore the terminal."""

    def __init__(self, console: Console, logs: Path | None = None) -> None:
        self._live = Live(console=console, refresh_per_second=_PER_SECOND, transient=True)
        super().__init__(console, self._live)
        self._energies: RenderableType = Text()
        self._waited_for = ""
        self._evaluators = 0
        self._changes: list[status_pb2.TrainingChange] = []  # printed, or from before this run
        self._logs = logs

    def say(self, *lines: RenderableType) -> None:
        """Print permanent lines, word-wrapped if the terminal is too narrow."""
        for line in lines:
            self._console.print(line, soft_wrap=isinstance(line, str | Text) and not self._console.is_terminal)
        self._console.file.flush()

    def quote(self, line: str) -> None:
        """Print a line without inserting line breaks, so that it can be copied."""
        self._console.print(line, soft_wrap=True)

    def title(self, text: str) -> None:
        """Print a section heading."""
        self._energies = Text()
        self.say("", Text(text, style="bold"))

    def waiting(self, sentence: str) -> None:
        """Show what the run is waiting for while no round is open."""
        self._live.update(Spinner("dots", Text(sentence, style="dim")))
        first_words = sentence.lstrip("0123456789 ")
        if not self._console.is_terminal and first_words != self._waited_for:
            self.say(f"... {sentence}")
        self._waited_for = first_words

    def listens(self, address: str) -> None:
        """Print the command that monitors this federation."""
        self.say(Text(f"Monitor from another terminal: raflora status --watch --coordinator {address}", style="dim"))

    def joined(self, client: status_pb2.ClientSummary) -> None:
        """Print the worker that joined."""
        self._evaluators += client.evaluates_only
        self.say(Text("  ").append(joined_line(client)))

    def begins(self, status: status_pb2.FederationStatus) -> None:
        """Print the rank collapse forecast once all workers have joined."""
        self._waited_for = ""
        self._changes = list(status.changes)
        if status.method == "raflora" and status.forecast.sentence:
            self.say(Text(f"Forecast based on the ranks: {plain(status.forecast.sentence)}.", style="cyan"))

    def failed(self, assignment: status_pb2.AssignmentStatus) -> None:
        """Print a task failure. The coordinator decides how to handle it."""
        name = plain(assignment.client_id)
        why = plain(assignment.last_failure)
        where = "" if self._logs is None else f" ({self._logs / f'{name}.log'})"
        self.say(Text(f"  {name} failed its task: {why}{where}", style="yellow"))

    def moves(self, status: status_pb2.FederationStatus) -> None:
        """Print new rollbacks, and update the live region with the open round and the latest energies."""
        for change in status.changes:
            if change not in self._changes:
                self._changes.append(change)
                self.say(change_line(change))
        if status.assignments:
            self._live.update(Group(_progress_line(status), Text(), self._energies))

    def at_home(self) -> None:
        """Show that the run is waiting for personalization, its last stage."""
        self.waiting("the sites are training personalized adapters and local-only baselines")

    def round_ended(self, summary: status_pb2.RoundSummary, status: status_pb2.FederationStatus) -> None:
        """Print a round's summary line and show its energies."""
        self.say(_round_line(summary, status, status.clients_known - self._evaluators))
        for update in summary.contributions:
            if update.clipped:
                change = describe_change(plain(update.clipped_part), update.clipped)
                self.say(Text(f"    the update from {plain(update.client_id)} was clipped: {change}", style="yellow"))
        if summary.central_metrics:
            self.say(Text("    ").append_text(central_line(summary)))
        if self._console.is_terminal:
            self._energies = energy_bars(summary.partitions, BARS_WIDTH)
        else:
            self.say(_short_bars(summary.partitions))


def _progress_line(status: status_pb2.FederationStatus) -> Table:
    """Render "round 7/12  ━━━━━━━━╸    training  3 of 5 workers done". The bar spans training and evaluation."""
    workers = len(status.assignments)
    done = [1.0 if a.state == status_pb2.ASSIGNMENT_STATE_DONE else _part_done(a) for a in status.assignments]
    behind = workers if status.phase == status_pb2.PHASE_EVALUATING else 0
    line = Table.grid(padding=(0, 2))
    line.add_row(
        Text(f"round {status.round}/{status.num_rounds}", style="bold"),
        ProgressBar(total=2 * workers, completed=behind + sum(done), width=_PROGRESS_WIDTH),
        Text("preparing" if status.exchanges_statistics else phase_name(status.phase), style="green"),
        f"{sum(part == 1.0 for part in done)} of {counted(workers, 'worker')} done",
    )
    return line


def _part_done(assignment: status_pb2.AssignmentStatus) -> float:
    # Stay below 100% until the update has been uploaded.
    return 0.95 * assignment.step / assignment.total_steps if assignment.total_steps else 0.0


def _round_line(summary: status_pb2.RoundSummary, status: status_pb2.FederationStatus, workers: int) -> Text:
    width = len(str(status.num_rounds))  # the whole line fits in 80 columns
    seconds = summary.training_seconds + summary.aggregation_seconds + summary.evaluation_seconds
    return Text.assemble(
        (f"round {summary.round:>{width}}/{status.num_rounds}", "bold"),
        f"  {len(summary.contributions)}/{counted(workers, 'worker')}",
        *_measured(summary),
        ("  up ", "dim"),
        human_bytes(summary.bytes_received),
        ("  down ", "dim"),
        human_bytes(summary.bytes_sent),
        f"  {human_seconds(seconds)}",
    )


def _measured(summary: status_pb2.RoundSummary) -> Sequence[tuple[str, str]]:
    """Return the name and value of a round's evaluation metrics, or nothing if the round was not evaluated."""
    name, value = headline(summary)
    loss = eval_loss(summary)
    share = () if value == NOTHING else ((f"  {name.replace('_', ' ')} ", "dim"), (value, "bold green"))
    # For a language model the loss is more informative, because a nearly correct answer counts as wrong.
    is_enough = loss == NOTHING or (bool(share) and name == "accuracy")
    return share if is_enough else (*share, ("  loss ", "dim"), (loss, "bold green"))


def _short_bars(partitions: Partitions) -> Text:
    """Render all partitions on one line: "1-2 ███ 41 %  3-4 ██ 18 %"."""
    bars = (
        f"{rank_range(p.low, p.high)} {energy_bar(p.energy_share, _SHORT_BAR_WIDTH)} {p.energy_share:>4.0%}"
        for p in partitions
    )
    return Text("    energy in ranks " + "  ".join(bars), style="dim")
