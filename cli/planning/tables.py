"""Rendering of a plan as tables or JSON. Every figure is labeled as exact, measured, estimated or given.

All functions are pure.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raflora.cli.planning.cost import FederationPlan, LevelPlan, PlannedPartition
from raflora.cli.planning.dp_forecast import FEWEST_RECORDS, small_sites
from raflora.cli.planning.gpu_choice import GpuChoice
from raflora.cli.planning.inputs import PlanInputs, PlannedSite
from raflora.cli.planning.whole_time import WholeTime
from raflora.cli.support.formatting import NOTHING, counted, human_seconds, named, percent, plain, rank_range
from raflora.cli.support.output import finite, open_table
from raflora.common.modes import Protection
from raflora.common.recipe.chat import personalizes_with_muon
from raflora.common.text.formatting import human_bytes
from raflora.coordinator.manifest import num_rounds_of
from raflora.worker.device.footprint import FLOAT32_BYTES, FRAMEWORK_BYTES

EXACT = "exact"
ESTIMATED = "estimated"
MEASURED = "measured"
GIVEN = "given"
_LEVELS_PER_TABLE = 5  # rank columns that fit in 80 characters
_INFINITE = "infinite"


@dataclass(frozen=True)
class PlanAssumptions:
    """The inputs and assumptions that are reported with a plan."""

    inputs: PlanInputs
    named: tuple[PlannedSite, ...] = ()  # the explicitly named sites
    notes: tuple[str, ...] = ()
    says_what_privacy_costs: bool = False  # a privacy forecast is shown; otherwise a note warns about small sites
    privacy_cost: str = ""  # that forecast in words
    plans_rounds: bool = False  # the coordinator will choose their number, from the speeds that it measures
    gpu: GpuChoice | None = None  # None: no GPU's size was given
    whole_time: WholeTime | None = None  # None: no data was given


def plan_screen(plan: FederationPlan, assumed: PlanAssumptions) -> Group:
    """Render the complete plan."""
    parts: list[RenderableType] = [Text(sentence, "bold") for sentence in _conclusion(plan, assumed)]
    parts += [Text(f"! {plain(warning)}", style="yellow") for warning in plan.warnings]
    parts += [Text(), _header(plan, assumed)]
    if assumed.named:
        parts += [Text(), _sites_table(assumed.named)]
    for start in range(0, len(plan.levels), _LEVELS_PER_TABLE):
        parts += [Text(), _levels_table(plan.levels[start : start + _LEVELS_PER_TABLE], assumed)]
    parts += [Text(), _totals_table(plan, assumed)]
    if assumed.inputs.config.aggregation.protection is not Protection.PRIVATE:  # where ranks play no part
        parts += [Text(), _collapse_table(plan.partitions), Text(f"Forecast: {plain(plan.forecast.sentence)}", "cyan")]
    parts += [Text(), *(Text(plain(note), "dim") for note in _notes(plan, assumed))]
    return Group(*parts)


def plan_json(plan: FederationPlan, assumed: PlanAssumptions) -> dict[str, Any]:
    """Return the plan for JSON output, in bytes and seconds and grouped by basis. Unknown values are None."""
    inputs = assumed.inputs
    traffic = plan.traffic
    return {
        "federation": inputs.config.name,
        "conclusion": list(_conclusion(plan, assumed)),
        "assumed": {
            "micro_batch": inputs.setting.micro_batch,
            "tokens": inputs.base.tokens or inputs.setting.tokens,
            "dtype": inputs.setting.dtype,
            "quantization": inputs.setting.quantization,
            "gradient_checkpointing": inputs.setting.checkpoints_gradients,
            "offload": inputs.setting.offload,
            "site_mbit": inputs.links.site_mbit,
            "coordinator_mbit": inputs.links.coordinator_mbit,
            "shapes": ESTIMATED if inputs.base.is_estimated else EXACT,
            "rounds": ESTIMATED if assumed.plans_rounds else EXACT,
            "notes": list(assumed.notes),
        },
        "sites": [
            {
                "name": site.name,
                "lora_rank": site.rank,
                "rank_reason": site.reason,
                "num_examples": site.profile.num_examples if site.knows_examples else None,
            }
            for site in inputs.sites
        ],
        "gpu": assumed.gpu.to_json() if assumed.gpu else None,
        "whole_time": assumed.whole_time.to_json() if assumed.whole_time else None,
        "levels": [_level_json(level) for level in plan.levels],
        "totals": {
            "rounds": num_rounds_of(assumed.inputs.config),
            "cohort": plan.cohort,
            EXACT if traffic.is_exact else ESTIMATED: {
                "down_bytes_round": traffic.down_round,
                "up_bytes_round": traffic.up_round,
                "down_bytes": traffic.down_total,
                "up_bytes": traffic.up_total,
            },
            "time": _time_json(plan, num_rounds_of(assumed.inputs.config)),
        },
        "partitions": [
            {
                "low": partition.low,
                "high": partition.high,
                "sites": partition.sites,
                "share": partition.share,
                "average_factor": partition.average_factor,
                "average_half_life_rounds": finite(partition.half_life_rounds),
                "raflora_factor": 1.0,
            }
            for partition in plan.partitions
        ],
        "forecast": plan.forecast.sentence,
        "warnings": list(plan.warnings),
    }


def _time_json(plan: FederationPlan, num_rounds: int) -> dict[str, Any]:
    return {
        "basis": ESTIMATED,
        "aggregation_seconds_round": plan.aggregation_seconds,
        "seconds_round": plan.round_seconds or None,
        "seconds": plan.round_seconds * num_rounds or None,
        "sites": [
            {"name": each.name, "passes": each.passes, "seconds_round": each.round_seconds} for each in plan.paces
        ],
    }


def _level_json(level: LevelPlan) -> dict[str, Any]:
    footprint = level.footprint
    exact: dict[str, int | None] = {
        "lora_parameters": level.lora_parameters,
        "trained_parameters": level.trained_parameters,
        "slice_bytes": level.slice_bytes,
        "remainder_bytes": level.remainder_bytes,
        "replica_bytes": level.replica_bytes,
        "patch_bytes": level.patch_bytes,
        "update_bytes": level.update_bytes,
        "statistics_bytes": level.statistics_bytes,
        "drift_disk_bytes": level.drift_disk_bytes,
        "factors_bytes": footprint.factors_bytes,
        "gradient_bytes": footprint.gradient_bytes,
        "adam_bytes": footprint.adam_bytes,
        "frozen_directions_bytes": footprint.remainder_bytes,
    }
    estimated: dict[str, Any] = {
        "activation_bytes": footprint.activation_bytes or None,
        "example_gradient_bytes": footprint.example_gradient_bytes,
        "offloaded_bytes": footprint.offloaded_bytes,
        "host_bytes": footprint.host_bytes,
        "framework_bytes": FRAMEWORK_BYTES,
        "memory_bytes": footprint.total_bytes or None,
        "least_memory_bytes": level.least_bytes or None,
        "coding_seconds": level.coding_seconds or None,
        "transfer_seconds": level.transfer_seconds,
    }
    (exact if footprint.is_base_exact else estimated)["base_bytes"] = footprint.base_bytes or None
    return {
        "lora_rank": level.rank,
        "sites": list(level.sites),
        EXACT: exact,
        ESTIMATED: estimated,
        MEASURED: {
            "memory_bytes": level.measured_bytes or None,
            "device_memory_bytes": level.memory_bytes or None,
            "training_seconds": level.training_seconds or None,
        },
    }


def _conclusion(plan: FederationPlan, assumed: PlanAssumptions) -> Iterator[str]:
    """Yield what a consortium must know first: the GPU, the traffic, the time and the cost of privacy."""
    levels = plan.levels
    num_rounds = num_rounds_of(assumed.inputs.config)
    ranks = _span([level.rank for level in levels], str)
    yield f"This plan is for {counted(len(assumed.inputs.sites), 'site')} at rank {ranks}."
    if all(level.least_bytes for level in levels):
        yield (
            f"On a GPU, a site needs about {_span([level.least_bytes for level in levels])} of memory, or "
            f"{_span([level.footprint.total_bytes for level in levels])} for full speed."
        )
    if assumed.gpu:
        yield assumed.gpu.sentence
    yield (
        f"Per round, a site downloads {_span([level.download_bytes for level in levels])} and uploads "
        f"{_span([level.update_bytes for level in levels])}. In {counted(num_rounds, 'round')}, the coordinator "
        f"transfers {_size(plan.traffic.down_total + plan.traffic.up_total)}."
    )
    if assumed.whole_time:
        yield assumed.whole_time.sentence
        yield "That is for one worker at the present load. Workers that share a machine slow each other down."
    elif plan.round_seconds:
        yield f"Training takes about {_time(plan.round_seconds * num_rounds)}."
    if plan.round_seconds and plan.paces and not assumed.whole_time:
        passes = [f"{pace.passes:.2g} at {pace.name}" for pace in sorted(plan.paces, key=lambda pace: pace.passes)]
        yield f"{plan.paces[0].name} is the slowest site. Passes over the sites' records: {named(passes)}."
        if plan.paces[0].round_seconds > plan.round_seconds:
            yield "Slow sites run out of time and upload partial updates, for which they keep a tenth of each round."
    if assumed.privacy_cost:
        yield assumed.privacy_cost


def _span(sizes: Sequence[int], formatted: Callable[[int], str] = human_bytes) -> str:
    return " to ".join(dict.fromkeys(map(formatted, (min(sizes), max(sizes)))))


def _header(plan: FederationPlan, assumed: PlanAssumptions) -> Text:
    config = assumed.inputs.config
    about = [plain(config.name), plain(config.model.base_model), config.aggregation.method]
    about.append(f"global rank {config.adapter.global_rank}")
    number = len(assumed.inputs.sites)
    header = Text(" · ".join(about), style="bold")
    every = "all of them" if plan.cohort == number else f"{plan.cohort} of them"
    rounds = counted(num_rounds_of(config), "round")
    header.append(f"\n{counted(number, 'site')}, {every} in each of {rounds}", "not bold")
    return header


def _sites_table(sites: Sequence[PlannedSite]) -> Table:
    """Render the rank that each site would be granted, and the reason."""
    table = open_table("site", ">rank", "reason")
    for site in sites:
        table.add_row(plain(site.name), str(site.rank), plain(site.reason))
    return table


def _levels_table(levels: Sequence[LevelPlan], assumed: PlanAssumptions) -> Table:
    """Render one row per quantity and one column per rank, with the basis of each row."""
    table = open_table("rank", *(f">{level.rank}" for level in levels), "basis")
    for rows in zip(*(_rows(level, assumed.inputs) for level in levels), strict=True):
        name, _, basis = rows[0]
        cells = [cell for _, cell, _ in rows]
        if any(cell != NOTHING for cell in cells):
            basis = ESTIMATED if basis == EXACT and assumed.inputs.base.is_estimated else basis
            table.add_row(name, *cells, Text(basis, _STYLES[basis]))
    return table


def _rows(level: LevelPlan, inputs: PlanInputs) -> tuple[tuple[str, str, str], ...]:
    """Return the name, the figure and the basis of each quantity at one rank."""
    base_basis = EXACT if inputs.setting.quantization == "none" else ESTIMATED
    is_given = any(site.profile.examples_per_second and not site.profile.measured for site in inputs.sites)
    speed_basis = GIVEN if is_given else MEASURED
    others = level.footprint.factors_bytes // FLOAT32_BYTES - level.lora_parameters
    return (
        ("sites", str(len(level.sites)), GIVEN),
        ("LoRA parameters", _millions(level.lora_parameters), EXACT),
        ("other trained parameters", _millions(others) if others else NOTHING, EXACT),
        ("first download", _size(level.replica_bytes), EXACT),
        ("download per round", _size(level.download_bytes), EXACT),
        ("upload per round", _size(level.update_bytes), EXACT),
        ("head statistics, once", _size(level.statistics_bytes), EXACT),
        ("drift files on disk", _size(level.drift_disk_bytes), EXACT),
        ("factors, gradients, optimizer", _size(level.footprint.trained_bytes), EXACT),
        ("frozen directions", _size(level.footprint.remainder_bytes), EXACT),
        ("base weights", _size(level.footprint.base_bytes), base_basis),
        ("activations", _size(level.footprint.activation_bytes), ESTIMATED),
        ("per-example gradients", _size(level.footprint.example_gradient_bytes), ESTIMATED),
        ("offloaded", _size(level.footprint.offloaded_bytes), ESTIMATED),
        ("memory, minimum", _size(level.least_bytes), ESTIMATED),
        ("memory, full speed", _size(level.footprint.total_bytes), ESTIMATED),
        ("memory, probed", _size(level.measured_bytes), MEASURED),
        ("device memory", _size(level.memory_bytes), MEASURED),
        ("host memory, offloading", _size(level.footprint.host_bytes), ESTIMATED),
        ("training per round", _time(level.training_seconds), speed_basis),
        ("coding per round", _time(level.coding_seconds), ESTIMATED),
        ("transfers per round", _time(level.transfer_seconds), ESTIMATED),
    )


def _totals_table(plan: FederationPlan, assumed: PlanAssumptions) -> Table:
    inputs = assumed.inputs
    num_rounds = num_rounds_of(inputs.config)
    table = open_table(
        "at the coordinator", ">per round", f">all {num_rounds} rounds" if num_rounds > 1 else ">total", "basis"
    )
    traffic = plan.traffic
    bytes_are = EXACT if traffic.is_exact and not (inputs.base.is_estimated or assumed.plans_rounds) else ESTIMATED
    seconds = plan.round_seconds
    rows = (
        ("sent to the sites", _size(traffic.down_round), _size(traffic.down_total), bytes_are),
        ("received from the sites", _size(traffic.up_round), _size(traffic.up_total), bytes_are),
        ("aggregation", _time(plan.aggregation_seconds), _time(plan.aggregation_seconds * num_rounds), ESTIMATED),
        ("round time", _time(seconds), _time(seconds * num_rounds), ESTIMATED),
    )
    for name, a_round, all_rounds, basis in rows:
        table.add_row(name, a_round, all_rounds, Text(basis, _STYLES[basis]))
    return table


def _collapse_table(partitions: Sequence[PlannedPartition]) -> Table:
    """Render, by method, the share of each partition's energy that survives a round without new signal."""
    table = open_table(">ranks", ">sites", ">data share", ">FlexLoRA keeps", ">half-life", ">raFLoRA keeps")
    for partition in partitions:
        table.add_row(
            rank_range(partition.low, partition.high),
            Text(str(partition.sites), "yellow" if partition.sites < 2 else ""),
            percent(partition.share),
            percent(partition.average_factor),
            _half_life(partition.half_life_rounds),
            percent(1.0),
        )
    return table


def _notes(plan: FederationPlan, assumed: PlanAssumptions) -> list[str]:
    inputs = assumed.inputs
    setting = assumed.inputs.setting
    checkpointing = ", gradient checkpointing" if setting.checkpoints_gradients else ""
    quantized = f", {setting.quantization} linear layers" if setting.quantization != "none" else ""
    tokens = inputs.base.tokens or setting.tokens
    notes = [
        *assumed.notes,
        f"Memory: a worker processes as many examples of {tokens} tokens at once as fit, from 1 (minimum) "
        f"to {setting.micro_batch} (full speed). The base model is in {setting.dtype}{quantized}{checkpointing}, and "
        f"{_size(FRAMEWORK_BYTES)} is included for CUDA and the libraries. "
        "Activations may be off by a factor of two; `raflora probe` measures them. "
        "--gpu-memory shows how a smaller GPU trains, with offloading.",
        f"Transfers: {inputs.links.site_mbit:g} Mbit/s at every site, {inputs.links.coordinator_mbit:g} at the "
        "coordinator, shared by the cohort. The round time excludes evaluation and model loading. The totals exclude "
        "downloads after the last round, for personalization and exports.",
    ]
    if setting.uses_adapter_muon and not (setting.is_private or personalizes_with_muon(inputs.config.model.task)):
        rank = plan.levels[-1].rank
        extra = _size(FLOAT32_BYTES * inputs.spec.per_rank * rank)
        notes.append(f'Personalization needs up to {extra} more at rank {rank}, unless a site sets home = "off".')
    if plan.levels[0].coding_seconds:
        notes.append(
            f"Coding and aggregation: {counted(inputs.cores.site, 'CPU core')} at every site (--cores), and "
            f"{inputs.cores.coordinator} at the coordinator (--coordinator-cores)."
        )
    if inputs.base.is_estimated:
        notes.append(
            "Without torch, the layers are estimated from the model's files. `raflora spec` lists them exactly."
        )
    if not inputs.base.parameters:
        notes.append("The base model's size is unknown: regenerate adapter.spec with `raflora spec`, or pass --model.")
    small = small_sites(inputs.sites)
    if small and not assumed.says_what_privacy_costs:
        notes.append(
            f"{named(small)}: fewer than {FEWEST_RECORDS:,} records. With differential privacy, noise would hide "
            "much of their contribution; pass --epsilon 8 for an estimate."
        )
    guessed = sum(not site.profile.examples_per_second for site in inputs.sites)
    if plan.round_seconds and guessed:
        notes.append(f"{counted(guessed, 'site')} not probed: assumed to match the slowest site of the same rank.")
    if not assumed.whole_time:
        notes.append("--data FILE measures the whole time on this machine, with joining and the work after the rounds.")
    if slow := [level.rank for level in plan.levels if not level.training_seconds]:
        notes.append(
            f"The round time is unknown because the training time at rank {', '.join(map(str, slow))} is unknown: pass "
            f"{' and '.join(_missing_for_time(inputs, slow))}."
        )
    return notes


def _missing_for_time(inputs: PlanInputs, ranks: Sequence[int]) -> list[str]:
    """Return the options that are still needed to compute the training time of these ranks."""
    sites = [site for site in inputs.sites if site.rank in ranks]
    missing = []
    if not all(site.profile.examples_per_second for site in sites):
        missing.append("--probe with the sites' `raflora probe` results, or --tokens-per-second")
    if not inputs.config.training.local_steps and not all(site.knows_examples for site in sites):
        missing.append("their number of examples with --examples or --site NAME=RANK:EXAMPLES")
    return missing


_STYLES = {EXACT: "green", MEASURED: "green", ESTIMATED: "yellow", GIVEN: "dim"}


def _size(size_bytes: int) -> str:
    return human_bytes(size_bytes) if size_bytes else NOTHING


def _millions(number: int) -> str:
    return f"{number / 1e6:.1f} M" if number >= 100_000 else f"{number:,}"


def _time(seconds: float) -> str:
    return human_seconds(seconds) if seconds else NOTHING


def _half_life(rounds: float) -> str:
    if math.isinf(rounds):
        return _INFINITE
    return f"{rounds:,.1f} rounds" if rounds else NOTHING
