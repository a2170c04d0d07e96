"""Rendering of the differential privacy forecast as a table or JSON. All functions are pure."""

from typing import Any

from rich.console import Group, RenderableType
from rich.text import Text

from raflora.cli.planning.dp_forecast import FEWEST_RECORDS, PrivateForecast
from raflora.cli.support.formatting import NOTHING, human_seconds, named
from raflora.cli.support.output import open_table


def private_screen(forecast: PrivateForecast) -> RenderableType:
    """Render one row per batch size, and a warning about small sites."""
    best = forecast.best
    table = open_table(">batch size", ">accuracy gain kept", ">training per round")
    for batch in forecast.batches:
        table.add_row(
            str(batch.size),
            _percent(batch.gain_kept),
            human_seconds(batch.training_seconds) if batch.training_seconds else NOTHING,
            style="bold" if batch is best else "",
        )
    small = Text(f"{named(forecast.small)}: fewer than {FEWEST_RECORDS:,} records, where noise hurts most.", "yellow")
    return Group(Text(), table, *([small] if forecast.small else []))


def private_sentence(forecast: PrivateForecast) -> str:
    """Summarize the forecast for the planned batch size and the best one."""
    planned = forecast.batches[0]
    best = forecast.best
    sentence = (
        f"With epsilon {forecast.budget.epsilon:g} at every site, expect about {_percent(planned.gain_kept)} "
        "(± 10 points) of the accuracy gain achieved without differential privacy"
    )
    if best is not planned:
        epochs = f" and training.local_epochs = {best.local_epochs:g}" if best.local_epochs else ""
        sentence += (
            f"; expect {_percent(best.gain_kept)} with training.batch_size = {best.size}{epochs}, which takes "
            f"{best.size // planned.size} times as long"
        )
    return f"{sentence}. All estimates assume a tuned learning rate."


def private_json(forecast: PrivateForecast) -> dict[str, Any]:
    """Return the forecast for JSON output."""
    return {
        "basis": "estimated",
        "epsilon": forecast.budget.epsilon,
        "delta": forecast.budget.delta,
        "rounds": forecast.budget.rounds,
        "best_batch_size": forecast.best.size,
        "small_sites": list(forecast.small),
        "batches": [
            {
                "batch_size": batch.size,
                "local_epochs": batch.local_epochs or None,
                "noise_least": batch.noise[0],
                "noise_most": batch.noise[1],
                "gain_kept": batch.gain_kept,
                "training_seconds_round": batch.training_seconds or None,
            }
            for batch in forecast.batches
        ],
    }


def _percent(share: float) -> str:
    """Format as a whole percentage, because the value is an estimate."""
    return f"{round(100 * share)} %"
