"""How far a simulation is: bars that move on a terminal; elsewhere a line for each finished run, and one a minute.

An Audience of the runner; knows rich, knows neither processes nor files.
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

from raflora.cli.support.formatting import NOTHING, counted, human_seconds, percent, plain
from raflora.cli.support.output import LiveScreen
from raflora.simulation.engine.run import RunProgress
from raflora.simulation.executors.pool import NodeView
from raflora.simulation.results import RunKey, RunRow
from raflora.simulation.runner import name_of
from raflora.simulation.schedule import FINISHED, TUNING, RunPlan

_PER_SECOND = 4
_NAME_WIDTH = 44
_STEP_BAR_WIDTH = 20
_TELL_SECONDS = 60.0  # between two lines of a log that say how far the runs are
_MOST_NAMED = 3  # runs on such a line


class SimulationScreen(LiveScreen):
    """Use as a context: it gives the terminal back."""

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
        self._wanted = 0
        self._inherited = 0.0  # of `_wanted`: what an earlier call had played of runs that go on
        self._now = now
        self._started = self._told_at = now()
        self._told_percent = -1
        self._nodes: Mapping[str, NodeView] = {}
        self._sizes: Mapping[str, int] = {}
        self._moves = console.is_terminal  # asked once: rich looks into the environment each time
        live = Live(
            console=console, refresh_per_second=_PER_SECOND, transient=True, get_renderable=self._region_as_it_is
        )
        super().__init__(console, live)

    def say(self, line: str | Text) -> None:
        """A line that stays."""
        self._console.print(line, soft_wrap=True)
        self._console.file.flush()

    def planned(self, plans: Sequence[RunPlan], already: int) -> None:
        """What is to be done now."""
        kept = f", {already} of them finished before" if already else ""
        self.say(f"{counted(len(plans), 'run')}{kept}")
        self._wanted += len(plans) - already
        self._progress.update(self._runs, total=self._wanted, visible=self._wanted > 0)

    def preparing(self, done: int, total: int) -> None:
        """On a terminal a bar; elsewhere a line at the start and one every quarter."""
        self._progress.update(self._encoding, completed=done, total=total or None, visible=True)
        if total:
            self._progress.update(self._encoding, description="encoding records")
        quarter = 4 * done // total if total else -1
        if not self._moves and (not total or quarter != self._told_percent):
            self.say(f"... encoding records, {done} of {total}" if total else "... preparing model and data")
        self._told_percent = quarter

    def started(self, plan: RunPlan) -> None:
        """A new line among those that move."""
        if not self._running and not self._done:
            self._started = self._told_at = self._now()
        self._progress.update(self._encoding, visible=False)
        self._running[plan.key] = plan, None

    def moved(self, plan: RunPlan, progress: RunProgress) -> None:
        """Its line; without a terminal now and then one about all of them."""
        if self._running[plan.key][1] is None:
            self._inherited += _part(replace(progress, clients_done=0))
        self._running[plan.key] = plan, progress
        if not self._moves and self._now() - self._told_at >= _TELL_SECONDS:
            self.say(self._so_far())
            self._told_at = self._now()

    def finished(self, plan: RunPlan, row: RunRow, accuracy: float) -> None:
        """A line that stays, and one less that moves."""
        self._end(plan)
        reached = f"{_measure(plan)} {percent(accuracy)}" if math.isfinite(accuracy) else "accuracy not measured"
        of = f"[{self._done}/{self._wanted}]"
        line = Text.assemble((of, "dim"), f" {plain(name_of(plan))}: ", (reached, "bold green"))
        line.append(f", {row.rounds} rounds in {human_seconds(row.seconds)}")
        if row.status != FINISHED:
            line.append(f"  {plain(row.status)}", style="bold yellow")
        self.say(line)

    def failed(self, plan: RunPlan, sentence: str) -> None:
        """Likewise."""
        self._inherited += 1 - _part(self._running.get(plan.key, (plan, None))[1])  # nobody played the rest
        self._end(plan)
        self.say(Text(f"{plain(name_of(plan))}: failed: {plain(sentence)}", style="red"))

    def staffed(self, nodes: Mapping[str, NodeView]) -> None:
        """A line that stays whenever machines come or go; on a terminal also how many devices are at work."""
        sizes = {node: view.devices for node, view in nodes.items()}
        if nodes and sizes != self._sizes:
            all_of = ", ".join(f"{plain(node)} ({counted(view.devices, view.kind)})" for node, view in nodes.items())
            self.say(f"training on {all_of}")
            self._sizes = sizes
        self._nodes = nodes

    def warned(self, sentence: str) -> None:
        """A line that stays, and the cursor, which nobody would give back if this process were ended."""
        self.say(Text(plain(sentence), style="yellow"))
        self._console.show_cursor()

    def _end(self, plan: RunPlan) -> None:
        self._running.pop(plan.key, None)
        self._done += 1
        self._progress.update(self._runs, completed=self._done)

    def _region_as_it_is(self) -> Group:
        """Asked for as often as it is drawn, in the thread that draws."""
        self._progress.update(self._runs, left=self._time_left())
        lines = Table.grid(padding=(0, 2))
        for plan, progress in tuple(self._running.values()):
            lines.add_row(*_running_line(plan, progress))
        for node, view in self._nodes.items():
            lines.add_row(Text(f"  {plain(node)}"), Text(f"{view.busy} of {counted(view.devices, view.kind)} at work"))
        return Group(self._progress, lines)

    def _so_far(self) -> str:
        """ "... 1 of 6 runs done, about 9 min 5 s left; raflora, seed 0: round 12/30; flora, seed 0: round 9/30"."""
        left = self._time_left()
        runs = [f"{plain(name_of(plan))}: {_stage(progress)}" for plan, progress in self._running.values()]
        more = [f"{len(runs) - _MOST_NAMED} more"] if len(runs) > _MOST_NAMED else []
        so_far = f"... {self._done} of {counted(self._wanted, 'run')} done{left and f', {left}'}"
        return "; ".join([so_far, *runs[:_MOST_NAMED], *more])

    def _time_left(self) -> str:
        """From what was done since the start, of finished runs and of those that go on."""
        done = self._done + sum(_part(progress) for _, progress in tuple(self._running.values()))
        if done <= self._inherited:
            return ""
        left = (self._now() - self._started) / (done - self._inherited) * max(0.0, self._wanted - done)
        return f"about {human_seconds(round(left))} left"


def _measure(plan: RunPlan) -> str:
    return "validation accuracy" if plan.key.stage == TUNING else "accuracy"


def _part(progress: RunProgress | None) -> float:
    """How much of a run is done, in [0, 1]."""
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
    cells = int(_STEP_BAR_WIDTH * _part(progress))
    bar = Text("█" * cells, style="green").append("░" * (_STEP_BAR_WIDTH - cells), style="dim")
    reached = percent(progress.accuracy) if math.isfinite(progress.accuracy) else NOTHING
    return (
        Text(f"  {name}"),
        bar,
        Text(_stage(progress)),
        Text(f"accuracy {reached}", style="green"),
    )
