"""`raflora home`: a site's own adapter, at any time after a round, and whether the federation is worth it there."""

import json
from dataclasses import asdict, replace
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from rich.progress import BarColumn, Progress, TextColumn

from raflora.cli.admin.authority import hint
from raflora.cli.support.errors import Failed
from raflora.cli.support.formatting import human_seconds, plain
from raflora.cli.support.output import Format, LiveScreen, stderr_console
from raflora.cli.support.roles import folder_there, site_settings_of
from raflora.common.errors import ConfigError
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.config import WorkerConfig
from raflora.worker.personalization.export import HOME
from raflora.worker.personalization.on_demand import ask_for_own
from raflora.worker.personalization.progress import PersonalizationProgress
from raflora.worker.supervision.process import TaskFailed, TrainerDied

_WAITS = "the worker that runs here makes it whenever its rounds leave it time, else when the federation is over"
_BAR_WIDTH = 24
_MINUTE = 60.0


async def personalize(
    state: Annotated[Path | None, Parameter(help="A worker's state_dir, if its settings are not at hand.")] = None,
    /,
    *,
    config: Annotated[Path | None, Parameter(help="The worker's settings file.")] = None,
    set_: Annotated[tuple[str, ...], Parameter(name="--set", help="KEY=VALUE overrides one key; repeatable.")] = (),
    format: Format = "table",
) -> None:
    """Says what the federation gained this site over training alone, and writes the site's own adapter.

    It trains the federation's newest adapter on for some steps on this site's records, which gives a first answer, and
    then an adapter alone, for as long as the site has trained in the federation. A worker that runs does it between its
    rounds. Nothing of it leaves the site. Ctrl-C loses little: the same command goes on.
    """
    if (state is None) == (config is None):
        raise ConfigError("raflora home: name the worker's settings with --config, or its state folder")
    set_up_logs("text", "warning")
    settings = None if state else _checked(site_settings_of(config, set_))
    folder = folder_there("state_dir", settings.state_dir if settings else state or Path(), config)
    try:
        with _Screen() as screen:
            gain = await ask_for_own(folder, screen.wait, screen.show, settings.data if settings else None)
    except (TaskFailed, TrainerDied) as error:
        raise Failed(f"the trainer could not do it: {error}") from None
    if format == "json":
        print(json.dumps({**asdict(gain), "folder": str(folder / HOME)}, indent=2, allow_nan=False))
    else:
        print(f"{gain.sentence}\nThis site's own adapter, a PEFT folder that stays here: {plain(str(folder / HOME))}")


class _Screen(LiveScreen):
    """How far it is, on standard error: a bar on a terminal, else a line for each part of the work."""

    def __init__(self) -> None:
        columns = (
            TextColumn("{task.description}"),
            BarColumn(_BAR_WIDTH),
            TextColumn("{task.fields[left]}", style="dim"),
        )
        console = stderr_console()
        self._progress = Progress(*columns, console=console, transient=True)
        super().__init__(console, self._progress)
        self._bar = self._progress.add_task("loading the model and the data", total=None, left="")
        self._last = PersonalizationProgress()

    def wait(self) -> None:
        """Another process does it."""
        hint(_WAITS)
        self._progress.update(self._bar, description="waiting for the worker")

    def show(self, standing: PersonalizationProgress) -> None:
        """What is new."""
        for answer in standing.answers[len(self._last.answers) :]:
            self._console.print(answer, soft_wrap=not self._console.is_terminal)
        left = f"step {standing.step} of {standing.steps}, about {_about(standing.seconds_left)} left"
        if standing.doing and standing.doing != self._last.doing and not self._console.is_terminal:
            self._console.print(f"... {standing.doing}: {left}", soft_wrap=True)
        if standing.doing:
            self._progress.update(
                self._bar, description=standing.doing, total=standing.steps, completed=standing.step, left=left
            )
        # A task of the federation breaks the work off; what was said by then is said again afterwards, but not here.
        self._last = standing if standing.doing else replace(self._last, doing="")


def _about(seconds: float) -> str:
    """Whole seconds, or minutes."""
    return human_seconds(seconds) if seconds >= _MINUTE else f"{seconds:.0f} s"


def _checked(settings: WorkerConfig) -> WorkerConfig:
    """Raises ConfigError for a site that has no adapter of its own."""
    if settings.evaluator:
        raise ConfigError("this worker is an evaluator: it trains nothing, so the federation gains it nothing")
    return settings
