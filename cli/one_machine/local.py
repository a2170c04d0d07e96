"""`raflora local`: a whole federation on this machine from its settings files, on one screen."""

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter
from cyclopts.types import PositiveFloat
from rich.table import Table
from rich.text import Text

from raflora.cli.one_machine.federation import Export, Files, Story, newest_gain, run_federation
from raflora.cli.one_machine.processes import until_told_to_end
from raflora.cli.one_machine.screen import LocalScreen, energies
from raflora.cli.support.errors import ExitCode
from raflora.cli.support.formatting import counted, human_seconds, plain
from raflora.cli.support.output import Format, open_table, stderr_console, stdout_console
from raflora.cli.support.roles import settings_of
from raflora.cli.watching.evaluation_screen import best_line, value_of
from raflora.cli.watching.gains import gains_table
from raflora.common.errors import ConfigError
from raflora.coordinator.config import CoordinatorConfig
from raflora.v1 import status_pb2
from raflora.worker.config import WorkerConfig
from raflora.worker.personalization.messages import reason_in

_SHOWN_METRICS = 4  # columns that fit beside site and rank


@dataclass(frozen=True)
class Places:
    """Where what a federation leaves behind goes."""

    logs: Path
    adapter: Path | None


async def local(
    federation: Annotated[Path, Parameter(help="federation.toml, as `raflora coordinator` takes it.")],
    /,
    *workers: Annotated[Path, Parameter(name="WORKERS", help="A worker.toml for each site, as `raflora worker` has.")],
    logs: Annotated[Path, Parameter(help="The folder that gets a log of each process.")] = Path("runs/local"),
    export_to: Annotated[Path | None, Parameter(help="Write the trained adapter there, as `raflora export` does.")] = (
        None
    ),
    script: Annotated[
        Path | None, Parameter(help="Your own training code, which every site then runs (docs/python.md).")
    ] = None,
    join_seconds: Annotated[
        PositiveFloat, Parameter(help="Give up when nobody has joined for so long; a model may have to be fetched.")
    ] = 1800.0,
    set_: Annotated[
        tuple[str, ...], Parameter(name="--set", help="KEY=VALUE overrides a key of FEDERATION; repeatable.")
    ] = (),
    format: Annotated[
        Format, Parameter(help="json: the last round on standard output, the screen on standard error.")
    ] = "table",
) -> int:
    """Starts the coordinator of FEDERATION and a worker for each file of WORKERS here, and follows them.

    For trying a federation where everything is on one machine; nobody else can reach it. What stands in the files is
    used as it is, but the coordinator takes a free port. Relative paths in them begin at the working directory. Run
    again after an interruption it goes on where it was.
    """
    config = settings_of(CoordinatorConfig, federation, overrides=set_)
    if config.server.identity is not None or config.server.tls is not None:
        raise ConfigError(f"{federation}: raflora local speaks in the clear here; take [server.identity] out")
    if not workers:
        raise ConfigError(f"no workers: after {federation} give a worker.toml for each site")
    own_code = () if script is None else (f"trainer.script={json.dumps(str(script))}",)
    names, training, base_model = _names(workers, own_code)
    if len(training) < config.rounds.min_clients:
        raise ConfigError(f"{len(training)} workers that train, but rounds.min_clients is {config.rounds.min_clients}")
    files, places = _files(logs, federation, names, config.model.task, set_), Places(logs, export_to)
    sites = [settings_of(WorkerConfig, file, overrides=own_code) for file in workers]
    states = {site.name: site.state_dir for site in sites if trains_on_at_home(site)}
    files = replace(files, worker_overrides=(*own_code, *_side_by_side(sites)), states=states)
    export = None if export_to is None else Export(export_to, base_model, training[0])
    with LocalScreen(stdout_console() if format == "table" else stderr_console(), logs) as screen:
        rounds, number = counted(config.rounds.num_rounds, "round"), counted(len(names), "worker")
        screen.title(f"{config.name}: {rounds}, {number}, logs in {logs}")
        story = await until_told_to_end(
            run_federation(config.aggregation.method, files, screen, export=export, join_seconds=join_seconds),
            lambda: screen.say(f"Interrupted; every process that was started has been ended. Their logs: {logs}"),
        )
        _show(story, screen, why_untold(sites, story, logs))
        if lacks_evaluations(config, story):
            screen.say("", f"No evaluation succeeded, so nobody knows how good the adapter is; why: {logs}/*.log")
        _show_adapter(story, export_to, screen)
    if format == "json":
        print(json.dumps(as_json(config.name, story, places), indent=2, allow_nan=False))
    return ExitCode.OK


def _show_adapter(story: Story, folder: Path | None, screen: LocalScreen) -> None:
    if folder is None:
        screen.say("", "The same command with --export-to FOLDER writes the adapter as a PEFT folder.")
        return
    screen.title(f"The adapter is a stock PEFT folder: {folder}")
    for line in story.loading:
        screen.quote(f"  {line}")
    screen.say("", f"Another rank, merged, for vLLM: raflora export --from {folder} --help")


def _files(logs: Path, federation: Path, workers: Mapping[str, Path], task: str, overrides: Sequence[str]) -> Files:
    logs.mkdir(parents=True, exist_ok=True)
    return Files(logs, federation, workers, (*overrides, "server.listen=127.0.0.1:0", "log_format=json"), (task,))


def _names(files: Sequence[Path], overrides: Sequence[str]) -> tuple[Mapping[str, Path], Sequence[Path], str]:
    """The workers' files by name, those of them that train, and where the first one has the base model from.

    Names and state folders must differ: ConfigError.
    """
    named: dict[str, Path] = {}
    states: dict[Path, Path] = {}
    training, base_model = [], ""
    for file in files:
        config = settings_of(WorkerConfig, file, overrides=overrides)
        if not config.name:
            raise ConfigError(f"{file}: a name is needed, because all workers are on one machine")
        other = named.get(config.name) or states.get(config.state_dir.absolute())
        if other is not None:
            raise ConfigError(f"{file}: has the name or the state_dir of {other}; give every worker its own")
        named[config.name] = states[config.state_dir.absolute()] = file
        if not config.evaluator:
            training.append(file)
        base_model = base_model or config.model.path
    return named, training, base_model


def _side_by_side(sites: Sequence[WorkerConfig]) -> tuple[str, ...]:
    """One federation's sites share a GPU as far as its memory goes, unless their files speak of turns.

    Then no site trains for itself while others train for all. Own code does so only where its file asks for it.
    """
    turns = () if any(site.turns.model_fields_set for site in sites) else ("turns.wait=never",)
    is_said = any("home" in site.model_fields_set or site.trainer.script for site in sites)
    return (*turns, *(() if is_said else ("home=afterwards",)))


def trains_on_at_home(site: WorkerConfig) -> bool:
    """Whether it makes an adapter of its own after the rounds; own code does so only where its file asks for it."""
    if site.evaluator or site.home == "off":
        return False
    return site.home != "auto" or not site.trainer.script


def why_untold(sites: Sequence[WorkerConfig], story: Story, logs: Path) -> Mapping[str, str]:
    """Why the other sites that train do not say what they gained, by name; nothing if no site was asked."""
    if not any(map(trains_on_at_home, sites)):
        return {}
    silent = [site for site in sites if not site.evaluator and site.name not in story.gains]
    return {site.name: _why_untold(site, logs) for site in silent}


def _why_untold(site: WorkerConfig, logs: Path) -> str:
    if not trains_on_at_home(site):
        return "not asked for it (home in its settings)"
    gain = newest_gain(site.state_dir)
    return f"{logs / site.name}.log says why not" if gain is None else reason_in(gain.sentence)


def lacks_evaluations(config: CoordinatorConfig, story: Story) -> bool:
    """Whether evaluations were due in the rounds that were followed and none came."""
    every, last = config.rounds.evaluate_every, config.rounds.num_rounds
    due = [one for one in story.rounds if every and (one.round % every == 0 or one.round == last)]
    return bool(due) and not any(one.evaluations for one in due)


def _show(story: Story, screen: LocalScreen, untold: Mapping[str, str]) -> None:
    if story.was_over:
        screen.say(
            "",
            "This federation was over already and nothing was trained now. With more rounds.num_rounds, or after an "
            "early stop with more evaluation.patience, it goes on; a new one needs a new state_dir.",
        )
    last = story.last_round
    if not last.round:
        return
    if last.evaluations:
        screen.title("The last adapter on each site's test data, as that site has it")
        screen.say(metrics_table(last))
    if story.gains or untold:
        screen.title("Was it worth it? What each site gained, on its held-out records")
    if story.gains:
        screen.say(gains_table(story.gains), "Each site's own adapter lies in its state_dir, below home.")
    screen.say(*(Text(f"{plain(site)} has no answer: {plain(why)}") for site, why in sorted(untold.items())))
    screen.title("Energy per rank partition after the last round")
    ending = plain(story.ending.explanation)
    if story.rounds:
        ending = f"{counted(len(story.rounds), 'round')} in {human_seconds(story.total_seconds)}; {ending}"
    screen.say(energies([story]), "", ending)
    if story.ending.HasField("best"):
        screen.say(best_line(story.ending))


def metrics_table(summary: status_pb2.RoundSummary) -> Table:
    """A row a site, a column a metric."""
    names = sorted({name for evaluation in summary.evaluations for name in evaluation.metrics})[:_SHOWN_METRICS]
    table = open_table()
    table.add_column("site")
    for column in ("rank", "examples", *map(plain, names)):
        table.add_column(column, justify="right")
    for site in _by_rank(summary):
        found = (value_of(site.metrics, name) for name in names)
        table.add_row(Text(plain(site.client_id)), str(site.lora_rank), str(site.num_examples), *found)
    return table


def as_json(federation: str, story: Story, places: Places) -> dict[str, Any]:
    """The last round for machines, also if an earlier run had trained it: each site's metrics and the energies."""
    last = story.last_round
    return {
        "federation": federation,
        "method": story.method,
        "seconds": round(story.total_seconds, 1),
        "rounds": len(story.rounds),  # of this run
        "last_round": last.round,
        "adapter_digest": last.adapter_digest,
        "sites": [
            {
                "site": site.client_id,
                "rank": site.lora_rank,
                "num_examples": site.num_examples,
                "central": site.central,
                "metrics": _finite(site.metrics),
            }
            for site in _by_rank(last)
        ],
        "federated_metrics": _finite(last.federated_metrics),
        "central_metrics": _finite(last.central_metrics),
        "energies": [
            {"low": p.low, "high": p.high, "energy_share": p.energy_share, "contributors": p.contributors}
            for p in last.partitions
        ],
        "gains": {site: asdict(gain) for site, gain in sorted(story.gains.items())},
        "logs": str(places.logs),
        "adapter": None if places.adapter is None else str(places.adapter),
    }


def _by_rank(summary: status_pb2.RoundSummary) -> list[status_pb2.EvaluationSummary]:
    return sorted(summary.evaluations, key=lambda evaluation: (evaluation.lora_rank, evaluation.client_id))


def _finite(metrics: Mapping[str, float]) -> dict[str, float | None]:
    """What JSON has no number for is null."""
    return {name: value if math.isfinite(value) else None for name, value in sorted(metrics.items())}
