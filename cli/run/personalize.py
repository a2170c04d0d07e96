"""`raflora personalize`: trains a site's personalized adapter and compares it with local-only training."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from rich.progress import BarColumn, Progress, TextColumn

from raflora.cli.support.errors import Failed
from raflora.cli.support.formatting import human_seconds, plain
from raflora.cli.support.output import Format, LiveScreen, hint, stderr_console
from raflora.cli.support.roles import existing_folder, site_settings_of
from raflora.cli.support.site_model import warn_of_changes
from raflora.cli.support.site_settings import SiteSettings, record_settings, settings_for
from raflora.common.errors import ConfigError
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.agent.personalization.export import HOME
from raflora.worker.agent.personalization.gain import retention_warning, table_lines
from raflora.worker.agent.personalization.messages import with_state_dir
from raflora.worker.agent.personalization.on_demand import apply_opt_outs, personalize_again, request_personalization
from raflora.worker.agent.personalization.progress import PersonalizationProgress, phase_name
from raflora.worker.agent.stored_texts import PAGE_FILE
from raflora.worker.agent.supervision.process import TaskFailed, TrainerDied
from raflora.worker.config import WorkerConfig

_WAITS = "the running worker will train it between rounds if there is time, or else when the federation finishes"
_BAR_WIDTH = 24
_MINUTE = 60.0


async def personalize(
    state: Annotated[Path | None, Parameter(help="The worker's state_dir, as an alternative to --config.")] = None,
    /,
    *,
    config: Annotated[Path | None, Parameter(help="The worker's settings file.")] = None,
    set_: Annotated[tuple[str, ...], Parameter(name="--set", help="Override a setting: KEY=VALUE. Repeatable.")] = (),
    again: Annotated[bool, Parameter(help="Make a new model from today's data and settings.")] = False,
    format: Format = "table",
) -> None:
    """Train a personalized adapter and measure the site's gain.

    Fine-tunes the global adapter on this site's data, and keeps it or the result as the site's model. Then trains a
    local-only baseline, which takes as long as all rounds, and compares them on held-out records. A running worker does
    this between rounds. A finished result is only printed, and another data.test only scores the model. Nothing leaves
    the site. After Ctrl-C, run the same command to resume.
    """
    if (state is None) == (config is None):
        raise ConfigError("raflora personalize: pass either the worker's state folder or its settings with --config")
    set_up_logs("text", "warning")
    settings = None if state else _checked(site_settings_of(config, set_))
    folder = existing_folder("state_dir", settings.state_dir if settings else state or Path(), config)
    found = SiteSettings(settings, config) if settings else _settings_of_folder(folder, set_)
    current = found.config if found else None
    settings = current if set_ else settings
    if again:
        hint(_source_sentence(found))
    try:
        with _Screen() as screen:
            data, seconds = (settings.data, settings.max_personalization_seconds) if settings else (None, None)
            if again:
                gain = await personalize_again(folder, current, screen.show)
            else:
                gain = await request_personalization(folder, screen.wait, screen.show, data, seconds, current=current)
    except (TaskFailed, TrainerDied) as error:
        raise Failed(f"the trainer failed: {error}") from None
    if again and config and current:  # later commands must not go back to the worker's earlier settings
        record_settings(current, config, set_)
    changes = warn_of_changes(folder, current)
    if format == "json":
        outdated = {"changes": changes} if changes else {}
        print(json.dumps({**gain.as_json(), "folder": str(folder / HOME), **outdated}, indent=2, allow_nan=False))
    else:
        print(*table_lines(gain), *retention_warning(gain), with_state_dir(gain.sentence, folder), sep="\n")
        print(f"This site's model (PEFT format, stays at this site): {plain(str(folder / HOME))}")
        if gain.models and (page := folder / PAGE_FILE).exists():
            print(f"The models' answers, to mark as right or wrong: {plain(str(page))}")


class _Screen(LiveScreen):
    """Progress on standard error: a bar on a terminal, otherwise one line per stage."""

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
        """Report that the running worker will do the work."""
        hint(_WAITS)
        self._progress.update(self._bar, description="waiting for the worker")

    def show(self, progress: PersonalizationProgress) -> None:
        """Print new results and update the progress bar."""
        for answer in progress.answers[len(self._last.answers) :]:
            self._console.print(answer, soft_wrap=not self._console.is_terminal)
        left = f"step {progress.step} of {progress.steps}, about {_about(progress.seconds_left)} left"
        phase = phase_name(progress.doing)
        if progress.doing and progress.doing != self._last.doing and not self._console.is_terminal:
            self._console.print(f"... {phase}: {left}", soft_wrap=True)
        if progress.doing:
            self._progress.update(
                self._bar, description=phase, total=progress.steps, completed=progress.step, left=left
            )
        # After a federation task interrupts the work, earlier results are reported again. Do not print them twice.
        self._last = progress if progress.doing or progress.answers else replace(self._last, doing="")


def _settings_of_folder(folder: Path, overrides: tuple[str, ...]) -> SiteSettings | None:
    """Return a state folder's settings, and apply their list of opt-outs. Raises ConfigError."""
    found = settings_for(folder, overrides)
    if found is None and overrides:
        raise ConfigError(f"--set: the settings of {folder} are unknown; pass them with --config")
    if found and overrides:
        _checked(found.config)
    elif found:
        apply_opt_outs(folder, found.config.data)
    return found


def _source_sentence(found: SiteSettings | None) -> str:
    if found and found.file:
        return plain(f"using the settings in {found.file}, with data.train = {found.config.data.train}")
    data = f", with data.train = {found.config.data.train}" if found else ""
    return plain(f"no settings file is known, so the last settings apply{data}; --config names others")


def _about(seconds: float) -> str:
    """Format a duration without fractions of a second."""
    return human_seconds(seconds) if seconds >= _MINUTE else f"{seconds:.0f} s"


def _checked(settings: WorkerConfig) -> WorkerConfig:
    """Return the settings. Raises ConfigError for an evaluator, which has no personalized adapter."""
    if settings.evaluator:
        raise ConfigError("this worker is an evaluator: it does not train, so there is nothing to personalize")
    return settings
