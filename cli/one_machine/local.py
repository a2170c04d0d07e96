"""`raflora local`: run a complete federation on one machine from its settings files, in a single terminal."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter
from cyclopts.types import PositiveFloat
from rich.table import Table
from rich.text import Text

from raflora.cli.one_machine.federation import Export, Files, RunRecord, newest_gain, run_federation
from raflora.cli.one_machine.processes import run_until_signal
from raflora.cli.one_machine.screen import BARS_WIDTH, LocalScreen
from raflora.cli.reports.metrics_text import baseline_verdict
from raflora.cli.reports.screens import metrics_screen
from raflora.cli.support.errors import ExitCode
from raflora.cli.support.formatting import counted, human_seconds, plain
from raflora.cli.support.output import Format, finite, open_table, stderr_console, stdout_console
from raflora.cli.support.roles import settings_of
from raflora.cli.watching.evaluation_screen import best_line, value_of
from raflora.cli.watching.gains import gains_table
from raflora.cli.watching.screens import energy_bars
from raflora.cli.watching.training_screen import verdict_line
from raflora.common.errors import ConfigError
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.manifest import num_rounds_of
from raflora.coordinator.settings_rules import passes_of
from raflora.v1 import status_pb2
from raflora.worker.agent.personalization.messages import reason_in
from raflora.worker.config import WorkerConfig

_SHOWN_METRICS = 4  # metric columns that fit next to site and rank


async def local(
    federation: Annotated[Path, Parameter(help="The coordinator's settings file (federation.toml).")],
    /,
    *workers: Annotated[Path, Parameter(name="WORKERS", help="One worker settings file (worker.toml) per site.")],
    logs: Annotated[Path, Parameter(help="The folder for the log file of each process.")] = Path("runs/local"),
    export_to: Annotated[
        Path | None, Parameter(help="Export the trained adapter to this folder, as `raflora export` does.")
    ] = None,
    script: Annotated[
        Path | None, Parameter(help="A custom training script for every site to run. See `raflora docs python`.")
    ] = None,
    join_seconds: Annotated[
        PositiveFloat, Parameter(help="Fail if no worker joins for this many seconds. Allow time for model downloads.")
    ] = 1800.0,
    set_: Annotated[
        tuple[str, ...], Parameter(name="--set", help="Override a setting of FEDERATION as KEY=VALUE. Repeatable.")
    ] = (),
    format: Annotated[
        Format, Parameter(help="With json, the last round goes to standard output and progress to standard error.")
    ] = "table",
) -> int:
    """Run a coordinator and its workers on this machine.

    Use it to try out a federation; other machines cannot connect. The settings are used as written, except that the
    coordinator listens on a free port. After an interruption, run the same command again to resume.
    """
    config = settings_of(CoordinatorConfig, federation, overrides=set_)
    if config.server.identity is not None or config.server.tls is not None:
        raise ConfigError(f"{federation}: raflora local runs without TLS; remove [server.identity]")
    if not workers:
        raise ConfigError(f"no workers: pass one worker.toml per site after {federation}")
    script_overrides = () if script is None else (f"trainer.script={json.dumps(str(script))}",)
    sites = [settings_of(WorkerConfig, file, overrides=script_overrides) for file in workers]
    names = _files_by_name(sites, workers)
    training = [names[site.name] for site in sites if not site.evaluator]
    if len(training) < config.rounds.min_clients:
        raise ConfigError(
            f"found {len(training)} training workers, but rounds.min_clients is {config.rounds.min_clients}"
        )
    logs.mkdir(parents=True, exist_ok=True)
    files = Files(
        logs,
        federation,
        names,
        coordinator_overrides=(*set_, "server.listen=127.0.0.1:0", "log_format=json"),
        worker_overrides=(*script_overrides, *_shared_machine_overrides(sites)),
        tasks=(config.model.task,),
        states={site.name: site.state_dir for site in sites if personalizes(site)},
    )
    base_model = next((site.model.path for site in sites if site.model.path), "")
    export = None if export_to is None else Export(export_to, base_model, training[0])
    with LocalScreen(stdout_console() if format == "table" else stderr_console(), logs) as screen:
        screen.title(f"{config.name}: {_length_of(config)}, {counted(len(names), 'worker')}, logs in {logs}")
        story = await run_until_signal(
            run_federation(config.aggregation.method, files, screen, export=export, join_seconds=join_seconds),
            lambda: screen.say(f"Interrupted. All child processes were stopped. Logs: {logs}"),
        )
        _show(story, screen, missing_gain_reasons(sites, story, logs))
        if lacks_evaluations(config, story):
            screen.say("", f"No evaluation succeeded, so the adapter's quality is unknown. See {logs}/*.log")
        _show_adapter(story, export_to, screen)
    if format == "json":
        print(json.dumps(as_json(config.name, story, logs, export_to), indent=2, allow_nan=False))
    return ExitCode.OK


def _length_of(config: CoordinatorConfig) -> str:
    passes = passes_of(config)
    return f"{passes:g} pass{'es' * (passes != 1)}" if passes else counted(num_rounds_of(config), "round")


def _show_adapter(story: RunRecord, folder: Path | None, screen: LocalScreen) -> None:
    if folder is None:
        screen.say("", "To export the adapter as a PEFT folder, rerun with --export-to FOLDER.")
        return
    screen.title(f"Exported a standard PEFT adapter: {folder}")
    if 0 < story.ending.best.round < story.last_round.round:
        screen.say(f"It is that of round {story.ending.best.round}, the best one.")
    for line in story.loading:
        screen.quote(f"  {line}")
    screen.say("", f"For another rank, a merged model or vLLM: raflora export --from {folder} --help")


def _files_by_name(sites: Sequence[WorkerConfig], files: Sequence[Path]) -> Mapping[str, Path]:
    """Return the workers' files by name. Raises ConfigError unless all names and state folders are distinct."""
    named: dict[str, Path] = {}
    states: dict[Path, Path] = {}
    for config, file in zip(sites, files, strict=True):
        if not config.name:
            raise ConfigError(f"{file}: a name is required, because all workers run on one machine")
        other = named.get(config.name) or states.get(config.state_dir.absolute())
        if other is not None:
            raise ConfigError(f"{file}: has the same name or state_dir as {other}; both must be unique per worker")
        named[config.name] = states[config.state_dir.absolute()] = file
    return named


def _shared_machine_overrides(sites: Sequence[WorkerConfig]) -> tuple[str, ...]:
    """Return the worker overrides for running all sites on one machine.

    The sites use a GPU concurrently, as far as its memory allows, unless a file configures [turns]. Personalization is
    deferred until after the last round, so that it does not compete with federated training, unless a file sets `home`
    or a custom script is used. A custom script personalizes only if its settings request it.
    """
    turns = () if any(site.turns.model_fields_set for site in sites) else ("turns.wait=never",)
    is_explicit = any("home" in site.model_fields_set or site.trainer.script for site in sites)
    return (*turns, *(() if is_explicit else ("home=afterwards",)))


def personalizes(site: WorkerConfig) -> bool:
    """Return whether the site personalizes after the rounds. A custom script does so only on explicit request."""
    if site.evaluator or site.home == "off":
        return False
    return site.home != "auto" or not site.trainer.script


def missing_gain_reasons(sites: Sequence[WorkerConfig], story: RunRecord, logs: Path) -> Mapping[str, str]:
    """Return, by name, why each remaining training site reported no gain. Empty if no site personalizes."""
    if not any(map(personalizes, sites)):
        return {}
    silent = [site for site in sites if not site.evaluator and site.name not in story.gains]
    return {site.name: _missing_gain_reason(site, logs) for site in silent}


def _missing_gain_reason(site: WorkerConfig, logs: Path) -> str:
    if not personalizes(site):
        return "personalization is not enabled (the home setting)"
    gain = newest_gain(site.state_dir)
    return f"see {logs / site.name}.log" if gain is None else reason_in(gain.sentence)


def lacks_evaluations(config: CoordinatorConfig, story: RunRecord) -> bool:
    """Return whether evaluations were due during this run and none of them succeeded."""
    every = config.rounds.evaluate_every
    last = num_rounds_of(config)
    due = [one for one in story.rounds if every and (one.round % every == 0 or one.round == last)]
    return bool(due) and not any(one.evaluations for one in due)


def _show(story: RunRecord, screen: LocalScreen, untold: Mapping[str, str]) -> None:
    if story.was_over:
        screen.say(
            "",
            "This federation had already finished, so nothing was trained. To continue it, increase rounds.num_rounds "
            "or rounds.passes (or evaluation.patience after an early stop). To start over, use a new state_dir.",
        )
    last = story.last_round
    if not last.round:
        return
    if last.evaluations and not last.discarded:
        screen.title("Evaluation of the final adapter on each site's test data")
        screen.say(metrics_table(last))
        for report in (one for one in story.ending.reports if one.round == last.round):
            screen.say(metrics_screen(report))
            if verdict := baseline_verdict(report):
                screen.say(Text(f"! {verdict}", style="yellow"))
    if story.gains or untold:
        screen.title("Comparison with local-only training, on each site's test data")
    if story.gains:
        screen.say(gains_table(story.gains), "Each site's personalized adapter is in home/ under its state_dir.")
    screen.say(*(Text(f"No comparison for {plain(site)}: {plain(why)}") for site, why in sorted(untold.items())))
    _show_ending(story, screen)


def _show_ending(story: RunRecord, screen: LocalScreen) -> None:
    screen.title("Energy per rank partition after the last round")
    ending = plain(story.ending.explanation)
    if story.rounds:
        ending = f"{counted(len(story.rounds), 'round')} in {human_seconds(story.total_seconds)}; {ending}"
    screen.say(energy_bars(story.last_round.partitions, BARS_WIDTH), "", ending)
    if story.ending.HasField("best"):
        screen.say(best_line(story.ending))
    if story.ending.verdict.next_step:
        screen.say(verdict_line(story.ending.verdict))


def metrics_table(summary: status_pb2.RoundSummary) -> Table:
    """Return a table with one row per site and one column per metric."""
    names = sorted({name for evaluation in summary.evaluations for name in evaluation.metrics})[:_SHOWN_METRICS]
    table = open_table("site", ">rank", ">examples", *(f">{plain(name)}" for name in names))
    for site in _by_rank(summary):
        found = (value_of(site.metrics, name) for name in names)
        table.add_row(Text(plain(site.client_id)), str(site.lora_rank), str(site.num_examples), *found)
    return table


def as_json(federation: str, story: RunRecord, logs: Path, adapter: Path | None) -> dict[str, Any]:
    """Return the last round's metrics and energies for JSON output, even if an earlier run trained that round."""
    last = story.last_round
    return {
        "federation": federation,
        "method": story.method,
        "seconds": round(story.total_seconds, 1),
        "rounds": len(story.rounds),  # of this run
        "last_round": last.round,
        "adapter_digest": last.adapter_digest,
        **({"changes": [change.sentence for change in story.ending.changes]} if story.ending.changes else {}),
        "sites": [
            {
                "site": site.client_id,
                "rank": site.lora_rank,
                "num_examples": site.num_examples,
                "central": site.central,
                "metrics": finite(dict(sorted(site.metrics.items()))),
            }
            for site in _by_rank(last)
        ],
        "federated_metrics": finite(dict(sorted(last.federated_metrics.items()))),
        "central_metrics": finite(dict(sorted(last.central_metrics.items()))),
        "energies": [
            {"low": p.low, "high": p.high, "energy_share": p.energy_share, "contributors": p.contributors}
            for p in last.partitions
        ],
        "gains": {site: gain.as_json() for site, gain in sorted(story.gains.items())},
        "logs": str(logs),
        "adapter": None if adapter is None else str(adapter),
    }


def _by_rank(summary: status_pb2.RoundSummary) -> list[status_pb2.EvaluationSummary]:
    return sorted(summary.evaluations, key=lambda evaluation: (evaluation.lora_rank, evaluation.client_id))
