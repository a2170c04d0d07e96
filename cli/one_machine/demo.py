"""`raflora demo`: a real federation on one machine, with no downloads and no configuration.

A coordinator and five worker processes communicate over gRPC on the loopback interface. A second federation then
repeats the run with rank-agnostic averaging (FlexLoRA) for comparison.
"""

import json
import time
from collections.abc import Sequence
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import Parameter
from cyclopts.types import NonNegativeInt, PositiveInt
from rich.table import Table
from rich.text import Text

from raflora.cli.one_machine.demo_results import ExportCheck, write_results
from raflora.cli.one_machine.demo_setting import DemoSetup, delete_state, prepare, write_settings
from raflora.cli.one_machine.federation import Export, RunRecord, run_federation
from raflora.cli.one_machine.processes import ForkServers, output_of, run_until_signal, start_fork_servers
from raflora.cli.one_machine.screen import BARS_WIDTH, LocalScreen
from raflora.cli.support.errors import ExitCode, Failed
from raflora.cli.support.formatting import human_seconds, percent, plain
from raflora.cli.support.output import open_table, stderr_console, stdout_console
from raflora.cli.watching.evaluation_screen import value_of
from raflora.cli.watching.gains import gains_table
from raflora.cli.watching.screens import energy_bars, energy_comparison
from raflora.common.errors import ConfigError
from raflora.v1 import status_pb2

METHOD = "raflora"
BASELINE = "flexlora"
CHECK_SECONDS = 180.0
_METHOD_NAMES = {METHOD: "raFLoRA", BASELINE: "FlexLoRA"}
_NEEDED = ("torch", "transformers", "peft", "accelerate", "sklearn")


async def demo(
    *,
    rounds: Annotated[PositiveInt, Parameter(help="The number of training rounds.")] = 6,
    out: Annotated[
        Path, Parameter(help="The output folder: a new one, or that of an earlier demo, which is replaced.")
    ] = Path("runs/demo"),
    seed: Annotated[NonNegativeInt, Parameter(help="The random seed for the data split and for training.")] = 0,
    keep: Annotated[bool, Parameter(help="Keep the state folders of the coordinator and the workers.")] = False,
    comparison: Annotated[
        bool, Parameter(negative="--no-comparison", help="Also run a FlexLoRA baseline (rank-agnostic averaging).")
    ] = True,
    format: Annotated[
        Literal["text", "json"],
        Parameter(help="With json, the results go to standard output and progress to standard error."),
    ] = "text",
) -> int:
    """Run a demo federation of five sites on this machine.

    The sites train at different LoRA ranks. The demo takes about a minute on two CPU cores and downloads nothing.
    Settings, logs, results and the trained adapter are written to --out.
    """
    missing = [name for name in _NEEDED if find_spec(name) is None]
    if missing:
        raise ConfigError(f"raflora demo needs {', '.join(missing)}: pip install 'raflora[demo]'")
    console = stdout_console() if format == "text" else stderr_console()
    with LocalScreen(console) as screen:
        setting = DemoSetup(out, rounds, seed)
        check = await run_until_signal(
            run_demo(setting, screen, compare=comparison, keep=keep),
            lambda: screen.say(f"Interrupted. All child processes were stopped. Logs: {setting.folder}"),
        )
    if format == "json":
        print(json.dumps(json.loads(setting.results.read_text(encoding="utf-8"))))
    return ExitCode.OK if check.agrees else ExitCode.FAILED


async def run_demo(setting: DemoSetup, screen: LocalScreen, *, compare: bool = True, keep: bool = False) -> ExportCheck:
    """Run the demo. Raises ConfigError, or Failed if a step fails or times out."""
    started = time.monotonic()
    screen.say(*_introduction(setting))
    prepare(setting)
    files = write_settings(setting, METHOD)
    async with start_fork_servers(setting.folder, *files.tasks) as loaded:
        screen.title(f"Training with raFLoRA for {setting.rounds} rounds")
        export = Export(setting.adapter, takes_latest=True)  # the demo shows only the last round's scores
        story = await run_federation(METHOD, files, screen, export=export, loaded=loaded)
        stories = [story]
        all_files = [files]
        if compare:
            rival_files = replace(write_settings(setting, BASELINE), worker_overrides=("home=off",))
            screen.title("Baseline: the same federation with FlexLoRA (rank-agnostic averaging)")
            stories.append(await run_federation(BASELINE, rival_files, screen, loaded=loaded))
            all_files.append(rival_files)
        check = await _check_export(setting, story, screen, loaded)
    _show_outcome(stories, check, screen)
    write_results(setting, stories, check)
    if not keep:
        for each in all_files:
            delete_state(each)
    _show_adapter(setting, check, screen)
    screen.say("", f"Settings, logs and results: {setting.folder}   ({human_seconds(time.monotonic() - started)})")
    screen.say("Next, use your own model and data: `raflora docs data-and-models`")
    return check


def _introduction(setting: DemoSetup) -> Sequence[str | Text]:
    sites = len(setting.sites)
    ranks = ", ".join(str(site.rank) for site in setting.sites)
    return (
        Text(f"{sites} sites fine-tune one model together, each at a LoRA rank it can afford.", style="bold"),
        "",
        f"Setup   A coordinator and {sites} worker processes on this machine, connected by gRPC.",
        f"Ranks   {ranks}",
        "Model   A small vision transformer, pretrained on upright handwritten digits.",
        "Data    Digits that are rotated and inverted, with a different class mix at",
        "        each site (non-IID). Updates and counts leave a site, never images.",
        "Privacy No secure aggregation, unlike the default: it would cap the ranks.",
        "Rounds  Each site downloads the full adapter, trains the ranks it can afford",
        "        and uploads only its update. The higher ranks stay frozen and are",
        "        quantized to under 3 bits per parameter.",
        "Energy  The share of the adapter's effect that lies in each range of ranks.",
    )


def _show_outcome(stories: Sequence[RunRecord], check: ExportCheck, screen: LocalScreen) -> None:
    screen.title("Test accuracy at each site after the last round")
    screen.say(_accuracy_table(stories), f"Base model without an adapter: {percent(check.base_accuracy)}")
    if stories[0].gains:
        screen.title("Test accuracy compared with local-only training")
        screen.say(
            gains_table(stories[0].gains),
            "",
            "local-only    trained on the site's data only, for longer than in the rounds",
            "global        the federation's adapter",
            "personalized  the global adapter, fine-tuned further on the site's data",
            "keeps         the personalized adapter, unless another scores clearly higher",
            "All three use the same test set, including digits that are rare at the site.",
            "If fine-tuning forgets those digits, the site keeps the global adapter.",
        )
    screen.title("Energy per rank partition after the last round")
    ours, *rivals = (story.last_round for story in stories)
    if not rivals:
        screen.say(energy_bars(ours.partitions, BARS_WIDTH))
        return
    screen.say(energy_comparison("raFLoRA", ours.partitions, "FlexLoRA", rivals[0].partitions))
    screen.say(*_comparison(ours, rivals[0]), "This model is tiny. For pretrained models, see `raflora docs results`")


def _accuracy_table(stories: Sequence[RunRecord]) -> Table:
    """Return each site's accuracy with its copy of the final global adapter, with one column per federation."""
    table = open_table("site", ">rank", *(f">{_METHOD_NAMES[story.method]}" for story in stories))
    measured = [{e.client_id: e for e in story.last_round.evaluations} for story in stories]
    for site in sorted(measured[0].values(), key=lambda evaluation: (evaluation.lora_rank, evaluation.client_id)):
        found = (value_of(by_client[site.client_id].metrics, "accuracy") for by_client in measured)
        table.add_row(plain(site.client_id), str(site.lora_rank), *found)
    return table


def _comparison(one: status_pb2.RoundSummary, other: status_pb2.RoundSummary) -> Sequence[str]:
    """Return the lines that interpret the last round's energies of raFLoRA and of the baseline."""
    shares = (
        f"Energy above rank {one.partitions[0].high}: {percent(1 - one.rho)} with raFLoRA, "
        f"{percent(1 - other.rho)} with FlexLoRA."
    )
    if 1 - other.rho > (1 - one.rho) / 2:
        return (shares, "Run more rounds to see how the two methods develop.")
    return (
        shares,
        "This is rank collapse: what only higher-rank sites can learn is averaged away.",
        "With FlexLoRA a site gets only the ranks it trains; with raFLoRA it gets all.",
    )


async def _check_export(setting: DemoSetup, story: RunRecord, screen: LocalScreen, loaded: ForkServers) -> ExportCheck:
    """Evaluate the exported adapter in a fresh process, for comparison with the highest-rank site's result."""
    screen.waiting("loading the exported adapter with PEFT in a fresh process")
    largest = [e for e in story.rounds[-1].evaluations if e.lora_rank == setting.global_rank]
    if not largest:
        raise Failed(f"no worker has evaluated the adapter at its full rank {setting.global_rank}")
    arguments = (str(setting.adapter), str(setting.test_data), "--base", str(setting.base_model))
    log = setting.folder / "check.log"
    module = ("-m", "raflora.simulation.check_adapter")
    printed = await output_of(
        "the adapter check", *module, *arguments, log=log, seconds=CHECK_SECONDS, nursery=loaded.trainers
    )
    found = json.loads(printed)
    return ExportCheck(
        reported_accuracy=largest[0].metrics["accuracy"],
        loaded_accuracy=found["accuracy"],
        base_accuracy=found["base_accuracy"],
        num_examples=found["num_examples"],
        load=tuple(found["load"]),
    )


def _show_adapter(setting: DemoSetup, check: ExportCheck, screen: LocalScreen) -> None:
    screen.title(f"Exported a standard PEFT adapter: {setting.adapter}")
    for line in check.load:
        screen.quote(f"  {line}")
    verdict = Text("OK", style="bold green") if check.agrees else Text("MISMATCH", style="bold red")
    screen.say(
        Text(
            f"Loaded this way in a fresh process, it scores {percent(check.loaded_accuracy)} on {check.num_examples} "
            f"test images.\nThe rank-{setting.global_rank} worker reported {percent(check.reported_accuracy)}: "
        ).append(verdict)
    )
