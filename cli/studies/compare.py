"""`raflora compare`: a comparison of an experiment's arms, as a table, an HTML report and plots."""

import json
import platform
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import Parameter
from rich.console import Console

from raflora.cli.studies.resolution import BENCHMARKS, POOLED_BENCHMARK, RESULTS, check_files, pooled_benchmark
from raflora.cli.studies.simulate import (
    OutputFormat,
    SimulationOptions,
    failures_text,
    run_with_progress,
    select_variant,
)
from raflora.cli.support.errors import ExitCode
from raflora.cli.support.output import check_replaceable, stderr_console, stdout_console
from raflora.common.errors import ConfigError
from raflora.common.version import software_version
from raflora.simulation.schedule import TUNING

if TYPE_CHECKING:
    from raflora.simulation.experiment import ExperimentConfig
    from raflora.simulation.runner import ExperimentOutcome

REPORT_FILE = "report.html"
PLOTS_FOLDER = "pictures"

Experiment = Annotated[str, Parameter(help="Results folders, experiment files or names of built-in experiments.")]
Baseline = Annotated[str, Parameter(help="The arm to compare against. Default: the FlexLoRA arm, or the first arm.")]

_PAGE_MARK = ": raflora experiment</title>"


@dataclass(frozen=True)
class _Comparison:
    """An experiment, its results and the folder that contains them."""

    experiment: ExperimentConfig
    outcome: ExperimentOutcome
    folder: Path
    baseline: str


def compare(
    *experiments: Experiment,
    baseline: Baseline = "",
    out: Annotated[Path | None, Parameter(help="The report's file or folder. Default: the results folder.")] = None,
    png: Annotated[Path | None, Parameter(help="The folder for plots. Default: pictures/ next to the report.")] = None,
    results: Annotated[Path | None, Parameter(help="The results folder of a simulation. Default: runs/NAME.")] = None,
    options: SimulationOptions = SimulationOptions(),
    format: OutputFormat = "text",
) -> int:
    """Compare an experiment's arms in tables and plots.

    Prints a table and writes a self-contained HTML report and PNG plots. An experiment's file or name is simulated
    first, into runs/NAME; the exit code is 1 if a run fails.

    The tables show the mean, standard deviation and number of seeds, at the global rank and at the clients' own ranks,
    and each arm's difference from --baseline, paired by seed.

    These names run a group of built-in experiments: `real` (real sources), `pooled` (synthetic splits), `classifiers`
    and `language` (all blocks of a model), `vision`, `epsilon` (private federations) and `rules` (the default beside
    other rules). A summary, such as the gap to pooled training, goes to runs/NAME.
    """
    if not experiments:
        raise ConfigError("raflora compare: pass a results folder, an experiment file or an experiment name")
    benchmark = next((name for name in BENCHMARKS if experiments == (name,) and not Path(name).exists()), "")
    experiments = pooled_benchmark(benchmark) if benchmark else experiments
    if len(experiments) > 1 and not (out is None and png is None and results is None):
        raise ConfigError(f"--out, --png and --results require a single experiment, but {len(experiments)} were given")
    if find_spec("matplotlib") is None:
        raise ConfigError('raflora compare needs matplotlib: pip install "raflora[science]"')
    out = out / REPORT_FILE if out is not None and out.is_dir() else out
    _check_output_paths(out, png)
    for name in experiments if benchmark else ():  # before hours are spent on the first ones
        check_files(options.resolve(name))
    console = stdout_console() if format == "text" else stderr_console()
    summaries = []
    comparisons = []
    for name in experiments:
        if Path(name).is_dir():
            if results is not None or options != SimulationOptions():
                raise ConfigError(
                    f"{name}: is a results folder; --results, --jobs, --ray, --data, --seeds, --arms, --set and "
                    "--cache apply only to an experiment that is simulated first"
                )
            compared = _read(Path(name), baseline)
        else:
            chosen = options.resolve(name)
            _check_baseline(chosen.config, baseline)
            chosen = select_variant(chosen, options.ray)
            folder = results or RESULTS / chosen.config.name
            outcome = run_with_progress(chosen, folder, options, console)
            compared = _Comparison(chosen.config, outcome, folder, baseline)
        report = out or compared.folder / REPORT_FILE
        plots = png or report.parent / PLOTS_FOLDER
        _write(compared, report, plots)
        summaries.append(_print_comparison(compared, report, plots, console))
        comparisons.append(compared)
    content: Any = summaries[0] if len(summaries) == 1 else summaries
    if benchmark:
        content = _summarize_benchmark(benchmark, comparisons, console) | {"experiments": summaries}
    if format == "json":
        print(json.dumps(content, allow_nan=False))
    return ExitCode.FAILED if any(each.outcome.failures for each in comparisons) else ExitCode.OK


def _summarize_benchmark(name: str, comparisons: Sequence[_Comparison], console: Console) -> dict[str, Any]:
    from raflora.cli.studies.pooled import summarize, summarize_real  # noqa: PLC0415 - loads the coordinator's storage
    from raflora.simulation.report.pooled import gaps_of  # noqa: PLC0415

    found = [(each.experiment, each.outcome.results) for each in comparisons]
    places = (RESULTS / name, RESULTS / name / PLOTS_FOLDER)
    if name != POOLED_BENCHMARK:
        return summarize_real(found, *places, console, name)
    return summarize([gap for each in found for gap in gaps_of(*each)], *places, console)


def _check_output_paths(out: Path | None, png: Path | None) -> None:
    """Raise ConfigError if a file is in the way of an output folder, before hours are spent on the simulation."""
    for option, folder in (("--out", out and out.parent), ("--png", png)):
        files = [each for each in (folder, *folder.parents) if each.is_file()] if folder else []
        if files:
            raise ConfigError(f"{option}: {files[0]} is a file, but a folder is needed; choose another path")
    check_replaceable(out, _PAGE_MARK)


def _read(folder: Path, baseline: str) -> _Comparison:
    from raflora.simulation.runner import read_outcome  # noqa: PLC0415 - loads the coordinator's storage

    experiment, outcome = read_outcome(folder)
    _check_baseline(experiment, baseline)
    if not outcome.results.runs:
        raise ConfigError(f"{folder}: no run has finished yet; resume the experiment with `raflora simulate`")
    return _Comparison(experiment, outcome, folder, baseline)


def _check_baseline(experiment: ExperimentConfig, baseline: str) -> None:
    names = [arm.name for arm in experiment.arms]
    if baseline and baseline not in names:
        raise ConfigError(f"--baseline {baseline}: the arms of {experiment.name} are {', '.join(names)}")


def _write(compared: _Comparison, page: Path, plots: Path) -> None:
    """Write the HTML report and the plots."""
    from raflora.cli.studies.pooled import write_plots  # noqa: PLC0415
    from raflora.simulation.report.figures import draw_all  # noqa: PLC0415 - matplotlib
    from raflora.simulation.report.render import ExperimentReport, render  # noqa: PLC0415
    from raflora.simulation.runner import missing_runs, name_of  # noqa: PLC0415

    experiment = compared.experiment
    outcome = compared.outcome
    report = ExperimentReport(
        experiment=experiment,
        results=outcome.results,
        choices=outcome.choices,
        baseline=compared.baseline,
        made_with=f"raflora {software_version()}, Python {platform.python_version()}, "
        f"{datetime.now(UTC).date().isoformat()}",
        missing=tuple(name_of(plan) for plan in missing_runs(experiment, outcome)),
    )
    check_replaceable(page, _PAGE_MARK)
    arms = [arm.name for arm in experiment.arms]
    stages = sorted({run.key.stage for run in outcome.results.runs} - {TUNING})
    drawn = {
        f"{stage}-{plot.name}": plot for stage in stages for plot in draw_all(outcome.results.of_stage(stage), arms)
    }
    write_plots(drawn, plots, results=compared.folder)
    page.parent.mkdir(parents=True, exist_ok=True)
    page.write_text(render(report), encoding="utf-8")


def _print_comparison(compared: _Comparison, page: Path, plots: Path, console: Console) -> dict[str, Any]:
    """Print the comparison, and return it as data for the JSON output."""
    from raflora.cli.studies.tables import findings_screen, outcome_json, outcome_screen  # noqa: PLC0415

    console.print(outcome_screen(compared.experiment, compared.outcome, compared.baseline))
    console.print(findings_screen(compared.experiment, compared.outcome, compared.baseline))
    if compared.outcome.failures:
        console.print(failures_text(compared.outcome))
    console.print(f"\nReport: {page}\nPlots:  {plots}", soft_wrap=True)
    files = {"folder": str(compared.folder), "report": str(page), "pictures": str(plots)}
    return files | outcome_json(compared.experiment, compared.outcome, compared.baseline)
