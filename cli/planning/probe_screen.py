"""The output of `raflora probe`: a progress bar, a table of ranks and the next steps.

The progress bar goes to standard error, so that standard output contains only the result.
"""

from collections.abc import Iterator
from dataclasses import asdict, dataclass

from rich.console import Group, RenderableType
from rich.progress import BarColumn, Progress, TaskID, TextColumn, TimeElapsedColumn
from rich.table import Table
from rich.text import Text

from raflora.cli.support.formatting import NOTHING, counted, percent, plain
from raflora.cli.support.output import LiveScreen, open_table, stderr_console
from raflora.common.tasks import Input, task_spec
from raflora.common.text.formatting import human_bytes
from raflora.worker.agent.profiling.measurement import (
    FILE_NAME,
    Attempt,
    Measurement,
    Probe,
    Proposal,
    measured_like,
    setting_of,
)
from raflora.worker.agent.profiling.proposal import SearchResult, SearchSpace
from raflora.worker.config import WorkerConfig
from raflora.worker.device.offloading import cost_of
from raflora.worker.trainer_protocol import DryRunDone, ProgressMade


@dataclass(frozen=True)
class ProbeReport:
    """The inputs and results of a probe."""

    settings: WorkerConfig
    space: SearchSpace
    answer: SearchResult
    probe: Probe | None


@dataclass(frozen=True)
class Level:
    """One row of the table of ranks."""

    rank: int
    peak_bytes: int
    is_measured: bool  # otherwise predicted by the linear fit
    examples_per_second: float  # 0 if not measured
    fits: bool


class ProbeScreen(LiveScreen):
    """A context manager that shows a progress bar on a terminal, and prints one line per finished measurement."""

    def __init__(self) -> None:
        console = stderr_console()
        self._progress = Progress(
            TextColumn("{task.description}", markup=False),
            BarColumn(),
            TimeElapsedColumn(),
            console=console,
            transient=True,
        )
        super().__init__(console, self._progress)
        self._task: TaskID | None = None
        self._waits = False

    def waits(self, device: str, _seconds: float) -> None:
        """Report that the probe must wait, because it cannot measure a device that another worker is using."""
        if not self._waits:
            self._waits = True
            self._print(f"waiting for the {device}, which another worker is using; `raflora doctor` shows which one")

    def begun(self, attempt: Attempt) -> None:
        """Show an indeterminate bar until the first step, because the model may have to be loaded."""
        if self._task is not None:
            self._progress.remove_task(self._task)
        self._task = self._progress.add_task(f"measuring {name_of(attempt)}", total=None)

    def moved(self, progress: ProgressMade) -> None:
        """Advance the progress bar."""
        if self._task is not None:
            self._progress.update(self._task, completed=progress.step, total=progress.total_steps)

    def measured(self, attempt: Attempt, done: DryRunDone) -> None:
        """Print a measurement's peak memory and speed."""
        speed = attempt.micro_batch / done.seconds_per_step
        about = "about " if done.example_bytes else ""
        self._print(f"{name_of(attempt)}: {about}{human_bytes(done.peak_bytes)}, {speed:.3g} examples/s")

    def failed(self, attempt: Attempt, why: str) -> None:
        """Print the reason for a failed measurement."""
        self._print(f"{name_of(attempt)}: not measured: {plain(why)}")

    def _print(self, line: str) -> None:
        self._console.print(Text(line), soft_wrap=True)


def name_of(attempt: Attempt) -> str:
    """Describe an attempt, such as "rank 8, micro-batch 4, 4bit"."""
    more: list[str] = [] if attempt.quantization == "none" else [attempt.quantization]
    if attempt.gradient_checkpointing:
        more.append("gradient checkpointing")
    if attempt.offload != "none":
        more.append(f"offload {attempt.offload}")
    return ", ".join([f"rank {attempt.lora_rank}", f"micro-batch {attempt.micro_batch}", *more])


def levels_of(found: ProbeReport) -> list[Level]:
    """Return every rank at the proposed setting, measured or predicted. Without a proposal, use the first setting."""
    answer = found.answer
    proposal = found.answer.proposal
    if found.probe is None or not answer.measurements:
        return []
    limit_bytes = found.probe.limit_bytes
    setting = setting_of(proposal or answer.measurements[0])
    measured = {m.lora_rank: m for m in answer.measurements if setting_of(m) == setting}
    levels = []
    for rank in answer.levels:
        known = measured.get(rank)
        if known is not None:
            levels.append(
                Level(rank, known.peak_bytes, True, known.examples_per_second, known.peak_bytes <= limit_bytes)
            )
        elif proposal is not None:
            levels.append(Level(rank, peak := proposal.line.peak_bytes(rank), False, 0.0, peak <= limit_bytes))
    return levels


def as_json(found: ProbeReport) -> dict[str, object]:
    """Return the content of probe.json and the table of ranks for JSON output."""
    content = found.probe.model_dump(mode="json") if found.probe is not None else {"proposal": None}
    return {
        **content,
        "failures": [failure.model_dump(mode="json") for failure in found.answer.failures],
        "levels": [asdict(level) for level in levels_of(found)],
        "file": str(found.settings.state_dir.absolute() / FILE_NAME) if found.probe is not None else "",
        "advice": list(_advice(found)),
    }


def screen_of(found: ProbeReport) -> RenderableType:
    """Render the report for the terminal."""
    parts: list[RenderableType] = []
    if found.probe is not None:
        probe = found.probe
        parts.append(
            Text(
                f"{probe.task}, base model {probe.base_model_digest[:12]}, on {plain(probe.device)} with "
                f"{human_bytes(probe.memory_bytes)}, of which a step may use {percent(probe.memory_share)}"
            )
        )
        parts.append(_table(found, probe))
    for failure in found.answer.failures:
        parts.append(Text(f"not measured: {name_of(failure)}: {plain(failure.message)}", style="yellow"))
    parts += [Text(line, style="bold") for line in _advice(found)]
    return Group(*parts)


def _table(found: ProbeReport, probe: Probe) -> Table:
    table = open_table(">rank", ">peak", ">of memory", ">examples/s", "fits")
    for level in levels_of(found):
        about = "" if level.is_measured else "about "
        table.add_row(
            str(level.rank),
            f"{about}{human_bytes(level.peak_bytes)}",
            percent(level.peak_bytes / probe.memory_bytes),
            f"{level.examples_per_second:.3g}" if level.examples_per_second else NOTHING,
            Text("yes", style="green") if level.fits else Text("no", style="red"),
        )
    return table


def _advice(found: ProbeReport) -> Iterator[str]:
    """Yield the result and the next steps, one sentence per line."""
    proposal = found.answer.proposal
    if proposal is None:
        yield from _when_nothing_fits(found)
        return
    deviation = f" (fit error at most {percent(proposal.line.deviation)})" if proposal.line.deviation else ""
    if _is_noise(found, proposal):
        more = "; the memory per additional rank is too small to measure"
    else:
        more = f" plus {human_bytes(proposal.line.bytes_per_rank)} per rank{deviation}"
    yield f"proposal: {name_of(proposal)}; {human_bytes(proposal.line.base_bytes)}{more}"
    if len(compared := found.answer.compared) > 1:
        yield "compared: " + "; ".join(f"{name_of(m)}: {m.examples_per_second:.3g} examples/s" for m in compared)
    if proposal.offload != "none":
        host_bytes = max(m.host_bytes for m in measured_like(proposal, found.answer.measurements))
        yield f"offloading: {cost_of(proposal.offload)}; the trainer used {human_bytes(host_bytes)} of main memory"
    launch = found.settings.launch
    if launch.is_group:
        share = f"{counted(found.space.batch_size, 'example')} per batch"
        unknown = "; how launch.command splits the batch is unknown" if launch.command else ""
        yield f"measured: one process of the group on one GPU, with the full base model and {share}{unknown}"
    for setting in _to_set(found.settings, proposal):
        yield f"set in worker.toml: {setting}"
    file = found.settings.state_dir.absolute() / FILE_NAME
    yield f"written to {file}; a worker that starts with rank = 0 offers rank {proposal.lora_rank}"


def _is_noise(found: ProbeReport, proposal: Proposal) -> bool:
    """Return whether the memory growth across all measured ranks is within the error of the linear fit."""
    line = proposal.line
    ranks = [m.lora_rank for m in measured_like(proposal, found.answer.measurements)]
    span = max(ranks, default=0) - min(ranks, default=0) or proposal.lora_rank  # one rank: its slope is predicted
    return line.bytes_per_rank * span <= line.deviation * line.peak_bytes(max(ranks, default=0))


def _to_set(settings: WorkerConfig, proposal: Proposal) -> Iterator[str]:
    if not settings.rank:  # the worker takes the whole proposal
        return
    if proposal.quantization != settings.model.quantization:
        yield f'model.quantization = "{proposal.quantization}"'
    if proposal.gradient_checkpointing != settings.model.gradient_checkpointing:
        yield f"model.gradient_checkpointing = {str(proposal.gradient_checkpointing).lower()}"
    if settings.rank != proposal.lora_rank:
        yield f"rank = 0 (or {proposal.lora_rank}); it is {settings.rank} now"


def _when_nothing_fits(found: ProbeReport) -> Iterator[str]:
    space = found.space
    answer = found.answer
    smallest: Measurement | None = min(answer.measurements, key=lambda m: m.peak_bytes, default=None)
    tried = f"{counted(len(answer.measurements) + len(answer.failures), 'setting')} tried"
    if smallest is None or found.probe is None:
        yield f"nothing fits this machine: {tried}, and none could be measured"
    else:
        yield (
            f"nothing fits this machine: {tried}; the smallest ({name_of(smallest)}) takes "
            f"{human_bytes(smallest.peak_bytes)}, but the limit per step is {human_bytes(found.probe.limit_bytes)}"
        )
    if found.probe is None or task_spec(found.probe.task).input not in (Input.IMAGE, Input.AUDIO):
        yield f"try a smaller data.max_length (now {found.settings.data.max_length})"
    if "4bit" not in space.quantizations:
        yield f'allow quantization: remove model.quantization (now "{space.quantizations[0]}")'
    elif any(f.quantization != "none" and f.reason == "model_error" for f in answer.failures):
        yield 'install quantization support: pip install "raflora[quantized]"'
    if True not in space.checkpointings:
        yield "allow gradient checkpointing: remove model.gradient_checkpointing"
    if space.levels[0] > 1:
        yield f"try smaller ranks: --levels 1,2,4 (the smallest was {space.levels[0]})"
    yield "ask the operator for fewer target_modules, or for a smaller base model"
