"""The progress display of a simulation.

A terminal shows live progress bars. Other outputs get one line per finished run and a progress line every minute. The
runner reports to the display through callbacks; this module handles no processes or files.
"""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from rich.console import Console, Group
from rich.live import Live
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Table
from rich.text import Text

from raflora.cli.support.formatting import counted, human_seconds, percent, plain
from raflora.cli.support.output import LiveScreen
from raflora.simulation.engine.run import RunProgress
from raflora.simulation.executors.pool import NodeView
from raflora.simulation.results import RunKey, RunRow
from raflora.simulation.runner import name_of
from raflora.simulation.schedule import FINISHED, TUNING, RunPlan

_PER_SECOND = 4
_NAME_WIDTH = 44
_STEP_BAR_WIDTH = 20
_REPORT_SECONDS = 60.0  # the interval between progress lines without a terminal
_MAX_NAMED = 3  # the maximum number of runs named in a progress line


class SimulationScreen(LiveScreen):
    """A simulation's progress display. Use it as a context manager, which restores the terminal on exit."""

    def __init__(self, console: Console, now: Callable[[], float] = time.monotonic) -> None:
        self._progress = Progress(
            TextColumn("{task.description}"),
            BarColumn(),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            TextColumn("{task.fields[left]}"),
            console=console,
        )
        self._encoding = self._progress.add_task("preparing model and data", total=None, left="", visible=False)
        self._runs = self._progress.add_task("runs", total=0, left="", visible=False)
        self._running: dict[RunKey, tuple[RunPlan, RunProgress | None]] = {}
        self._done = 0
        self._total = 0
        self._inherited = 0.0  # the progress, in runs, that took no time here: resumed or skipped rounds
        self._now = now
        self._started = self._reported_at = now()
        self._reported_quarter = -1
        self._nodes: Mapping[str, NodeView] = {}
        self._sizes: Mapping[str, int] = {}
        self._is_terminal = console.is_terminal  # cached, because rich reads the environment on every access
        live = Live(console=console, refresh_per_second=_PER_SECOND, transient=True, get_renderable=self._render)
        super().__init__(console, live)

    def say(self, line: str | Text) -> None:
        """Print a permanent line."""
        self._console.print(line, soft_wrap=True)
        self._console.file.flush()

    def planned(self, plans: Sequence[RunPlan], already: int) -> None:
        """Add planned runs to the total. `already` of them were finished by an earlier invocation."""
        resumed = f", {already} of them already finished" if already else ""
        self.say(f"{counted(len(plans), 'run')}{resumed}")
        self._total += len(plans) - already
        self._progress.update(self._runs, total=self._total, visible=self._total > 0)

    def preparing(self, done: int, total: int) -> None:
        """Show the encoding progress: a bar on a terminal, otherwise a line at the start and at every quarter."""
        self._progress.update(self._encoding, completed=done, total=total or None, visible=True)
        if total:
            self._progress.update(self._encoding, description="encoding records")
        quarter = 4 * done // total if total else -1
        if not self._is_terminal and (not total or quarter != self._reported_quarter):
            self.say(f"... encoding records, {done} of {total}" if total else "... preparing model and data")
        self._reported_quarter = quarter

    def started(self, plan: RunPlan) -> None:
        """Add a run to the live display."""
        if not self._running and not self._done:
            self._started = self._reported_at = self._now()
        self._progress.update(self._encoding, visible=False)
        self._running[plan.key] = plan, None

    def moved(self, plan: RunPlan, progress: RunProgress) -> None:
        """Update a run's progress. Without a terminal, periodically print a line for all runs."""
        if self._running[plan.key][1] is None:
            self._inherited += _fraction_done(replace(progress, clients_done=0))
        self._running[plan.key] = plan, progress
        if not self._is_terminal and self._now() - self._reported_at >= _REPORT_SECONDS:
            self.say(self._progress_line())
            self._reported_at = self._now()

    def finished(self, plan: RunPlan, row: RunRow, accuracy: float) -> None:
        """Print a run's result and remove the run from the live display."""
        self._end(plan)
        measure = "validation accuracy" if plan.key.stage == TUNING else "accuracy"
        reached = f"{measure} {percent(accuracy)}" if math.isfinite(accuracy) else "accuracy not measured"
        of = f"[{self._done}/{self._total}]"
        line = Text.assemble((of, "dim"), f" {plain(name_of(plan))}: ", (reached, "bold green"))
        line.append(f", {row.rounds} rounds in {human_seconds(row.seconds)}")
        if row.status != FINISHED:
            line.append(f"  {plain(row.status)}", style="bold yellow")
        self.say(line)

    def failed(self, plan: RunPlan, sentence: str) -> None:
        """Print a run's error and remove the run from the live display."""
        _, progress = self._running.get(plan.key, (plan, None))
        self._inherited += 1 - _fraction_done(progress)  # the remaining rounds were skipped
        self._end(plan)
        self.say(Text(f"{plain(name_of(plan))}: failed: {plain(sentence)}", style="red"))

    def staffed(self, nodes: Mapping[str, NodeView]) -> None:
        """Print the nodes whenever they change. A terminal also shows how many devices are busy."""
        sizes = {node: view.devices for node, view in nodes.items()}
        if nodes and sizes != self._sizes:
            all_of = ", ".join(f"{plain(node)} ({counted(view.devices, view.kind)})" for node, view in nodes.items())
            self.say(f"training on {all_of}")
            self._sizes = sizes
        self._nodes = nodes

    def warned(self, sentence: str) -> None:
        """Print a warning and show the cursor, which would stay hidden if this process were killed."""
        self.say(Text(plain(sentence), style="yellow"))
        self._console.show_cursor()

    def _end(self, plan: RunPlan) -> None:
        self._running.pop(plan.key, None)
        self._done += 1
        self._progress.update(self._runs, completed=self._done)

    def _render(self) -> Group:
        """Build the live display. The rendering thread calls this method on every refresh."""
        self._progress.update(self._runs, left=self._time_left())
        lines = Table.grid(padding=(0, 2))
        for plan, progress in tuple(self._running.values()):
            lines.add_row(*_running_line(plan, progress))
        for node, view in self._nodes.items():
            lines.add_row(Text(f"  {plain(node)}"), Text(f"{view.busy} of {counted(view.devices, view.kind)} busy"))
        return Group(self._progress, lines)

    def _progress_line(self) -> str:
        """Return a line such as "... 1 of 6 runs done, about 9 min 5 s left; raflora, seed 0: round 12/30"."""
        left = self._time_left()
        runs = [f"{plain(name_of(plan))}: {_stage(progress)}" for plan, progress in self._running.values()]
        more = [f"{len(runs) - _MAX_NAMED} more"] if len(runs) > _MAX_NAMED else []
        so_far = f"... {self._done} of {counted(self._total, 'run')} done{left and f', {left}'}"
        return "; ".join([so_far, *runs[:_MAX_NAMED], *more])

    def _time_left(self) -> str:
        """Estimate the time left from the progress of finished and active runs since the start."""
        done = self._done + sum(_fraction_done(progress) for _, progress in tuple(self._running.values()))
        if done <= self._inherited:
            return ""
        left = (self._now() - self._started) / (done - self._inherited) * max(0.0, self._total - done)
        return f"about {human_seconds(round(left))} left"


def _fraction_done(progress: RunProgress | None) -> float:
    """Return the completed fraction of a run, in [0, 1]."""
    if progress is None or not progress.num_rounds:
        return 0.0
    of_round = progress.clients_done / progress.clients if progress.clients else 0.0
    return min(1.0, (progress.round + of_round) / progress.num_rounds)


def _stage(progress: RunProgress | None) -> str:
    return "loading the model" if progress is None else f"round {progress.round}/{progress.num_rounds}"


def _running_line(plan: RunPlan, progress: RunProgress | None) -> tuple[Text, ...]:
    name = plain(name_of(plan))
    if len(name) > _NAME_WIDTH:
        name = f"{name[: _NAME_WIDTH - 1]}…"
    if progress is None:
        return (Text(f"  {name}"), Text(_stage(progress), style="dim"))
    cells = int(_STEP_BAR_WIDTH * _fraction_done(progress))
    bar = Text("█" * cells, style="green").append("░" * (_STEP_BAR_WIDTH - cells), style="dim")
    return Text(f"  {name}"), bar, Text(_stage(progress)), Text(f"accuracy {percent(progress.accuracy)}", style="green")
