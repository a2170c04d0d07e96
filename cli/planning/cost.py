"""The cost model of a federation: traffic, memory, time, and which ranks would collapse.

Pure arithmetic on settings, layer shapes and a list of sites. It uses no files, models or network.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from math import ceil, inf, prod

from raflora.cli.planning.inputs import PlanInputs, PlannedSite
from raflora.cli.planning.round_time import coding_seconds, merge_seconds
from raflora.common.changes.replica import ReplicaLayout, patch_bytes
from raflora.common.changes.upload import ChangeLayout
from raflora.common.lora.adapter import AdapterSpec, ModuleShape, count_parameters
from raflora.common.lora.codec import Layout, WireDtype
from raflora.common.lora.core_matrix import core_spec
from raflora.common.lora.head_statistics import output_layer_for
from raflora.common.lora.statistics_file import MAX_WIDTH, StatisticsLayout
from raflora.common.modes import Protection, TrainedParts
from raflora.common.privacy.queries import HEAD_QUERIES, gradient_size, head_size
from raflora.common.recipe import partial_training
from raflora.common.recipe.epoch_parts import parts_of
from raflora.common.recipe.round_plan import MAX_EPOCH_PARTS
from raflora.common.secure_aggregation.narrow_words import MAX_NARROW_MEMBERS
from raflora.common.secure_aggregation.roster import MIN_BATCHES, smaller_batch_advice
from raflora.common.secure_aggregation.vectors import vector_bytes
from raflora.common.secure_aggregation.wide_sum import WIDE_WORD_BYTES
from raflora.common.text.formatting import human_bytes
from raflora.coordinator.aggregation.forecast import CollapseForecast, energy_factor, forecast_collapse, half_life_of
from raflora.coordinator.aggregation.svd.iterated import is_large
from raflora.coordinator.config import CoordinatorConfig, TrainingConfig
from raflora.coordinator.manifest import epoch_parts_of, num_rounds_of, recipe_of, remainder_bytes, transfers_changes
from raflora.coordinator.secure_aggregation.relay import too_few_organizations_warning
from raflora.coordinator.settings_rules import rules_of
from raflora.worker.device.footprint import (
    Footprint,
    StepSetting,
    count_trained_parameters,
    footprint_of,
    trained_spec,
)
from raflora.worker.policy_config import SitePolicy

# Per CPU core, in float64 with one BLAS thread. Measured: 9 to 44 GFLOPS on 2 cores with AVX2, lowest for small stacks.
AGGREGATION_FLOPS = 10e9
_FLOPS_OF_VALUES = 8 / 3  # the singular values of an n x n matrix cost this factor times n^3
_HALF_PASSES = 4  # needed by the iterative SVD on trained factors; the FLOP rate already covers its panels
FEW_OWNERS = 2  # a rank partition with fewer sites than this causes a warning
MAX_SITES = 100_000


@dataclass(frozen=True)
class LevelPlan:
    """The plan for the sites of one rank."""

    rank: int
    sites: tuple[str, ...]
    lora_parameters: int  # exact, like all counts derived from shapes
    trained_parameters: int  # including the fully trained modules
    slice_bytes: int  # per download; exact
    update_bytes: int  # per upload; exact
    footprint: Footprint
    least_bytes: int = 0  # total memory at micro-batch 1, the minimum that a worker can fall back to; 0 if unknown
    measured_bytes: int = 0  # the largest training step among the probed sites; 0 if none was probed
    memory_bytes: int = 0  # the smallest device memory among the probed sites; 0 if unknown
    transfer_seconds: float = 0.0  # download plus upload, while the rest of the cohort also transfers; estimated
    training_seconds: float = 0.0  # of the slowest site, at its measured speed; 0 if unknown
    remainder_bytes: int = 0  # downloaded with the slice; exact
    statistics_bytes: int = 0  # uploaded once, for a closed-form head; exact
    drift_disk_bytes: int = 0  # the files of drift correction; exact
    replica_bytes: int = 0  # the first download, if changes are transferred; exact
    patch_bytes: int = 0  # each later one; exact
    coding_seconds: float = 0.0  # per round, to decode a patch and to code a change; estimated

    @property
    def overhead_seconds(self) -> float:
        """What a round takes at a site besides its training."""
        return self.transfer_seconds + self.coding_seconds

    @property
    def download_bytes(self) -> int:
        """The size of one adapter download at this rank: a patch, or the slice plus the remainder."""
        return self.patch_bytes or self.slice_bytes + self.remainder_bytes


@dataclass(frozen=True)
class PlannedPartition:
    """The rank indices [low, high), and the decay of their energy if no new signal is added."""

    low: int
    high: int
    sites: int
    share: float  # fraction of all examples (see weights_of)
    average_factor: float  # energy kept per round by rank-agnostic averaging (FlexLoRA); raFLoRA keeps all of it
    half_life_rounds: float  # under rank-agnostic averaging; infinite if there is no decay


@dataclass(frozen=True)
class Traffic:
    """Adapter bytes that pass through the coordinator, excluding gRPC and TLS overhead."""

    down_round: int  # for one round's cohort
    up_round: int
    down_total: int  # over all rounds, including evaluations
    up_total: int  # including head statistics
    is_exact: bool  # every site trains in every round; otherwise these are expected values under sampling


@dataclass(frozen=True)
class SitePace:
    """What a site will complete."""

    name: str
    round_seconds: float  # its training and transfers, if it took all steps
    passes: float  # over its records, in all rounds


@dataclass(frozen=True)
class FederationPlan:
    """The result of planning a federation."""

    levels: tuple[LevelPlan, ...]
    traffic: Traffic
    cohort: int
    aggregation_seconds: float  # per round; estimated
    round_seconds: float  # training, transfers and aggregation; 0 if the speed at some rank is unknown
    partitions: tuple[PlannedPartition, ...]
    forecast: CollapseForecast
    warnings: tuple[str, ...]
    paces: tuple[SitePace, ...] = ()  # of the sites whose speed and records are known, the slowest first


def plan_federation(inputs: PlanInputs) -> FederationPlan:
    """Compute the plan. Requires at least one site, and no site rank above the global rank."""
    sites = inputs.sites
    ranks = sorted({site.rank for site in sites})
    cohort_bytes = (_cohort_bytes(inputs, _download_bytes), _cohort_bytes(inputs, _update_bytes))
    levels = tuple(_level(inputs, rank, cohort_bytes) for rank in ranks)
    aggregation = aggregation_seconds(inputs, inputs.cohort)
    slowest = max((level.overhead_seconds + level.training_seconds for level in levels), default=0.0)
    is_known = all(level.training_seconds for level in levels)
    round_seconds = slowest + aggregation if is_known else 0.0  # requires the speed at every rank
    longest = max(
        level.overhead_seconds + min(level.training_seconds, _allowed_seconds(inputs, level)) for level in levels
    )
    by_rank = {level.rank: level for level in levels}
    paces = [_pace(inputs, site, by_rank[site.rank]) for site in sites if site.knows_examples]
    partitions = _partitions(inputs)
    census = [(site.rank, weight) for site, weight in zip(sites, weights_of(sites), strict=True)]
    return FederationPlan(
        levels=levels,
        traffic=_traffic(inputs, levels),
        cohort=inputs.cohort,
        aggregation_seconds=aggregation,
        round_seconds=round_seconds and longest + aggregation,
        paces=tuple(sorted(filter(None, paces), key=lambda pace: -pace.round_seconds)),
        partitions=partitions,
        forecast=forecast_collapse(census, inputs.cohort),
        warnings=(*_warnings(inputs, partitions, round_seconds), *_above_default_policy(levels)),
    )


def _allowed_seconds(inputs: PlanInputs, level: LevelPlan) -> float:
    """Return how long a site trains before it uploads a partial update, which one with a privacy budget never does."""
    rules = rules_of(inputs.config)
    limit = rules.round_deadline_seconds + rules.max_wait_seconds
    limit = min(limit, rules.finish_in_seconds / rules.num_rounds or inf)
    left = limit - level.overhead_seconds
    fewest = level.training_seconds / MAX_EPOCH_PARTS if inputs.config.aggregation.masked else 0.0
    allowed = max(fewest, partial_training.training_seconds(limit, left=left, upload_seconds=0.0))
    return inf if inputs.setting.is_private else allowed


def _pace(inputs: PlanInputs, site: PlannedSite, level: LevelPlan) -> SitePace | None:
    config = inputs.config
    if not (seconds := training_seconds(config, site)):
        return None
    examples = min(seconds, _allowed_seconds(inputs, level)) * site.profile.examples_per_second
    rounds = num_rounds_of(config) * inputs.cohort / len(inputs.sites)
    return SitePace(site.name, seconds + level.overhead_seconds, rounds * examples / site.profile.num_examples)


def _cohort_bytes(inputs: PlanInputs, size_of: Callable[[PlanInputs, int], int]) -> int:
    """Return the expected total size of one transfer by every site in a sampled cohort."""
    sizes = {rank: size_of(inputs, rank) for rank in {site.rank for site in inputs.sites}}
    return round(sum(sizes[site.rank] for site in inputs.sites) * inputs.cohort / len(inputs.sites))


def _slice_bytes(inputs: PlanInputs, rank: int) -> int:
    return Layout(inputs.trained_spec, rank, WireDtype(inputs.config.adapter.wire_dtype)).size_bytes


def _update_bytes(inputs: PlanInputs, rank: int, *, is_first: bool = False) -> int:
    spec = trained_spec(inputs.spec, rank, inputs.setting)
    if inputs.config.aggregation.protection is Protection.PRIVATE:
        return WIDE_WORD_BYTES * gradient_size(inputs.spec, rank)
    if inputs.config.aggregation.masked:
        is_narrow = transfers_changes(inputs.config) and inputs.cohort <= MAX_NARROW_MEMBERS and not is_first
        spec = spec if inputs.config.adapter.core else inputs.trained_spec
        return vector_bytes(spec, rank, is_narrow=is_narrow)
    layout = Layout(spec, rank, WireDtype(inputs.config.adapter.wire_dtype))
    return (ChangeLayout(layout) if transfers_changes(inputs.config) else layout).size_bytes


def _replica_and_patch_bytes(inputs: PlanInputs) -> tuple[int, int]:
    whole = Layout(inputs.spec, inputs.config.adapter.global_rank, inputs.config.adapter.wire_dtype)
    return (ReplicaLayout(whole).size_bytes, patch_bytes(whole)) if transfers_changes(inputs.config) else (0, 0)


def _statistics_bytes(inputs: PlanInputs) -> int:
    """Return what a site uploads for a closed-form head. A site with DP-SGD sends nothing."""
    config = inputs.config
    layer = output_layer_for(inputs.spec, config.model.task, len(config.model.labels))
    if config.adapter.head != "closed-form" or layer is None or layer.width > MAX_WIDTH:
        return 0
    if config.aggregation.protection is Protection.PRIVATE:
        return WIDE_WORD_BYTES * sum(head_size(query, layer) for query in HEAD_QUERIES)
    layout = StatisticsLayout(layer, sums_impurity=config.adapter.core)
    size_bytes = WIDE_WORD_BYTES * layout.num_words if config.aggregation.masked else layout.size_bytes
    return 0 if inputs.setting.is_private else size_bytes


def _drift_disk_bytes(inputs: PlanInputs) -> int:
    """Return the size of the two results and the drift that a site keeps (worker/agent/drift_store.py)."""
    training = inputs.config.training
    rank = inputs.setting.extra_core_rank
    spec = AdapterSpec(inputs.spec.modules)
    corrects_drift = training.drift_correction and training.core_optimizer == "muon"
    if not (rank and corrects_drift) or recipe_of(inputs.config).is_chat or inputs.setting.is_private:
        return 0
    return 2 * Layout(spec, rank).size_bytes + Layout(core_spec(spec, rank), rank).size_bytes


def _download_bytes(inputs: PlanInputs, rank: int) -> int:
    _, patch = _replica_and_patch_bytes(inputs)
    return patch or _slice_bytes(inputs, rank) + remainder_bytes(inputs.spec, inputs.config.adapter, rank)


def footprint_at(inputs: PlanInputs, rank: int, setting: StepSetting) -> Footprint:
    """Return the footprint of a site of this rank, with the frozen directions that it gets."""
    frozen_ranks = (
        inputs.config.adapter.global_rank - rank if remainder_bytes(inputs.spec, inputs.config.adapter, rank) else 0
    )
    return footprint_of(inputs.spec, rank, inputs.base, setting, frozen_ranks=frozen_ranks)


def _level(inputs: PlanInputs, rank: int, cohort_bytes: tuple[int, int]) -> LevelPlan:
    """Plan one rank. `cohort_bytes` is the concurrent (download, upload) traffic on the coordinator's link."""
    spec = inputs.trained_spec
    sites = [site for site in inputs.sites if site.rank == rank]
    update_spec = trained_spec(inputs.spec, rank, inputs.setting)
    update_bytes = _update_bytes(inputs, rank)
    replica, patch = _replica_and_patch_bytes(inputs)
    links = inputs.links
    all_down, all_up = cohort_bytes
    step = footprint_at(inputs, rank, inputs.setting)
    one_by_one = footprint_at(inputs, rank, replace(inputs.setting, micro_batch=1))
    measured = [site.profile.measured for site in sites if site.profile.measured is not None]
    memories = [site.profile.memory_bytes for site in sites if site.profile.memory_bytes]
    return LevelPlan(
        rank=rank,
        sites=tuple(site.name for site in sites),
        lora_parameters=count_parameters(spec, rank) - sum(prod(tensor.shape) for tensor in inputs.spec.tensors),
        trained_parameters=count_trained_parameters(update_spec, rank, freezes_lora_A=inputs.setting.freezes_lora_A),
        slice_bytes=_slice_bytes(inputs, rank),
        remainder_bytes=remainder_bytes(inputs.spec, inputs.config.adapter, rank),
        replica_bytes=replica,
        patch_bytes=patch,
        update_bytes=update_bytes,
        statistics_bytes=_statistics_bytes(inputs),
        drift_disk_bytes=_drift_disk_bytes(inputs),
        footprint=step,
        least_bytes=one_by_one.total_bytes,
        measured_bytes=max((each.base_bytes + rank * each.bytes_per_rank for each in measured), default=0),
        memory_bytes=min(memories, default=0),
        transfer_seconds=links.seconds(_download_bytes(inputs, rank), all_down) + links.seconds(update_bytes, all_up),
        coding_seconds=_coding_seconds(inputs, rank),
        training_seconds=slowest_training(inputs.config, sites),
    )


def slowest_training(config: CoordinatorConfig, sites: Sequence[PlannedSite]) -> float:
    """Return the longest training time among sites of one rank, or 0 if it is unknown.

    Sites that were not probed are assumed to be as fast as the slowest probed site.
    """
    slowest = min((site.profile.examples_per_second for site in sites if site.profile.examples_per_second), default=0.0)
    profiles = (replace(s.profile, examples_per_second=s.profile.examples_per_second or slowest) for s in sites)
    seconds = [training_seconds(config, replace(s, profile=p)) for s, p in zip(sites, profiles, strict=True)]
    return max(seconds, default=0.0)


def training_seconds(config: CoordinatorConfig, site: PlannedSite) -> float:
    """Return a site's training time per round at its measured speed, or 0 if its speed or data size is unknown."""
    training = config.training
    speed = site.profile.examples_per_second
    if speed <= 0.0:
        return 0.0
    if training.local_steps:
        return training.local_steps * training.batch_size / speed
    examples = max(map(len, parts_of(site.profile.num_examples, epoch_parts_of(config), training.batch_size)))
    return training.local_epochs * examples / speed if site.knows_examples else 0.0


def aggregation_seconds(inputs: PlanInputs, cohort: int) -> float:
    """Estimate the time for one round's decompositions of all modules, divided among the aggregation processes."""
    # The widest possible stack comes from the cohort with the largest ranks.
    ranks = sorted((site.rank for site in inputs.sites), reverse=True)[:cohort]
    if transfers_changes(inputs.config):
        return merge_seconds(inputs.config, inputs.spec, ranks, inputs.cores.coordinator)
    rank = inputs.config.adapter.global_rank
    total = sum(_aggregation_flops(module, sum(ranks), rank) for module in inputs.trained_spec.modules)
    if inputs.setting.trained_parts is TrainedParts.CORE:  # only the singular values are computed, for the report
        total = _FLOPS_OF_VALUES * rank**3 * len(inputs.spec.modules)
    return total / AGGREGATION_FLOPS / max(1, inputs.config.aggregation.processes)


def _coding_seconds(inputs: PlanInputs, rank: int) -> float:
    if not transfers_changes(inputs.config):
        return 0.0
    return coding_seconds(
        inputs.spec, rank=rank, global_rank=inputs.config.adapter.global_rank, cores=inputs.cores.site
    )


def _aggregation_flops(module: ModuleShape, width: int, rank: int) -> float:
    """Estimate FLOPs: half passes for a large stack; thin QRs, core product, SVD and back-projection otherwise."""
    sides = (module.out_features, module.in_features)
    if is_large(width, sides, rank):
        return _HALF_PASSES * 2.0 * sum(sides) * width * rank
    qr = sum(4 * side * width**2 - 4 / 3 * width**3 + 2 * side * width * rank for side in sides if width < side)
    short, long = sorted(min(side, width) for side in sides)
    return qr + 2 * short * width * long + 22 * short**2 * long


def _traffic(inputs: PlanInputs, levels: Sequence[LevelPlan]) -> Traffic:
    drawn = inputs.cohort / len(inputs.sites)
    totals = [(len(level.sites), *site_traffic(inputs, level)) for level in levels]
    return Traffic(
        down_round=round(drawn * sum(len(level.sites) * level.download_bytes for level in levels)),
        up_round=round(drawn * sum(len(level.sites) * level.update_bytes for level in levels)),
        down_total=round(sum(count * down for count, down, _ in totals)),
        up_total=round(sum(count * up for count, _, up in totals)),
        is_exact=inputs.cohort == len(inputs.sites),
    )


def site_traffic(inputs: PlanInputs, level: LevelPlan) -> tuple[float, float]:
    """Return the bytes that one site of this rank is expected to download and to upload in the whole run."""
    drawn = inputs.cohort / len(inputs.sites)
    every = inputs.config.rounds.evaluate_every
    last = num_rounds_of(inputs.config)
    evaluated = sum(done % every == 0 or done == last for done in range(1, last + 1)) if every else 0
    # The next round reuses the slice that was downloaded for evaluation. The final slice is only evaluated.
    only_trained = last - (evaluated - 1 if evaluated else 0)
    downloads = drawn * only_trained + evaluated
    down = downloads * level.download_bytes
    if level.replica_bytes:  # a site also needs the patches of the rounds that it misses, and the exact result
        by_patches = level.replica_bytes + (last - 1 + bool(evaluated)) * level.patch_bytes
        down = min(by_patches, downloads * level.replica_bytes) + level.slice_bytes + level.remainder_bytes
    up = drawn * (_update_bytes(inputs, level.rank, is_first=True) + (last - 1) * level.update_bytes)
    return down, up + level.statistics_bytes


def weights_of(sites: Sequence[PlannedSite]) -> tuple[int, ...]:
    """Return each site's number of examples. Unknown numbers are replaced by the mean of the known ones."""
    known = [site.profile.num_examples for site in sites if site.knows_examples]
    mean = max(1, round(sum(known) / len(known))) if known else 1
    return tuple(site.profile.num_examples if site.knows_examples else mean for site in sites)


def _partitions(inputs: PlanInputs) -> tuple[PlannedPartition, ...]:
    """Return the rank partitions, bounded by the sites' ranks, the configured levels and the global rank."""
    sites = inputs.sites
    config = inputs.config
    bounds = sorted({site.rank for site in sites} | set(config.ranks.levels) | {config.adapter.global_rank})
    weights = weights_of(sites)
    partitions = []
    for low, high in zip([0, *bounds], bounds, strict=False):
        owners = [weight for site, weight in zip(sites, weights, strict=True) if site.rank >= high]
        share = sum(owners) / sum(weights)
        factor = energy_factor(share, len(sites), inputs.cohort)
        partitions.append(PlannedPartition(low, high, len(owners), share, factor, half_life_of(factor)))
    return tuple(partitions)


def _warnings(inputs: PlanInputs, partitions: Sequence[PlannedPartition], round_seconds: float) -> tuple[str, ...]:
    rounds = inputs.config.rounds
    warnings = []
    if len(inputs.sites) < rounds.min_clients:
        warnings.append(
            f"{len(inputs.sites)} sites, but rounds.min_clients is {rounds.min_clients}: no round would open"
        )
    floor = inputs.config.aggregation.weight_floor
    masked = inputs.config.aggregation.masked
    if masked:
        fewest = inputs.config.aggregation.min_organisations
        rare = [p for p in partitions if 0 < p.sites < fewest]
        if len(inputs.sites) < fewest:
            warnings.append(f"secure aggregation needs {fewest} organizations; for fewer, use --no-secure-aggregation")
        elif not inputs.config.adapter.core:
            warnings += [too_few_organizations_warning(p.low, p.high, p.sites, fewest) for p in rare]
        elif rare and rare[0].low:
            warnings.append(
                f"no site will train above rank {rare[0].low}, because secure aggregation needs {fewest} organizations "
                "at a rank; the larger sites will need less than is listed, and the cores train all directions"
            )
    if inputs.config.aggregation.protection is Protection.SECURE:
        warnings += [why for site in inputs.sites for why in _too_few_batches(site, inputs.config.training)]
    # A core matrix still trains ranks that no slice covers. Secure aggregation has its own warning for few sites above.
    seen = [p for p in partitions if not (masked if p.sites else inputs.config.adapter.core)]
    warnings += [_few_owners(p, floor) for p in seen if p.sites < FEW_OWNERS]
    if not floor and not masked and any(partition.sites == 1 for partition in partitions):
        warnings.append("add a second site for each of these ranks, or set aggregation.weight_floor (for example, 0.3)")
    warnings += [why for site in inputs.sites for why in _too_large(site, inputs.config.ranks.memory_share)]
    if round_seconds > rounds.round_deadline_seconds + rounds.max_wait_seconds:
        warnings.append(
            f"a round takes about {round_seconds:,.0f} s, but rounds.round_deadline_seconds is "
            f"{rounds.round_deadline_seconds:,.0f}: the slowest sites would upload partial updates, or miss the round; "
            "raise rounds.max_wait_seconds"
        )
    return tuple(warnings)


def _above_default_policy(levels: Sequence[LevelPlan]) -> Iterator[str]:
    limit = SitePolicy().max_update_bytes
    for level in levels:
        download = max(level.slice_bytes + level.remainder_bytes, level.replica_bytes)
        if (size := max(download, level.update_bytes, level.statistics_bytes)) > limit:
            yield (
                f"rank {level.rank}: a transfer has {human_bytes(size)}, and a site refuses more than "
                f"{human_bytes(limit)} unless it raises policy.max_update_bytes"
            )


def _few_owners(partition: PlannedPartition, weight_floor: float) -> str:
    is_one = partition.high == partition.low + 1
    name = f"rank {partition.high}" if is_one else f"ranks {partition.low + 1}-{partition.high}"
    if partition.sites == 0:
        return f"{name}: not trained by any site; a smaller adapter.global_rank is sufficient"
    bounded = f"aggregation.weight_floor {weight_floor:g} limits its influence"
    effect = bounded if weight_floor else "its noise enters the adapter unaveraged"
    return f"{name}: trained by only one site, and {effect}"


def _too_few_batches(site: PlannedSite, training: TrainingConfig) -> Iterator[str]:
    batches = ceil(site.profile.num_examples / training.batch_size)
    if site.knows_examples and batches < MIN_BATCHES:
        yield (
            f"{site.name}: cannot join: its records fill {batches} batches of {training.batch_size}, but secure "
            f"aggregation needs {MIN_BATCHES}. {smaller_batch_advice(site.profile.num_examples)}"
        )


def _too_large(site: PlannedSite, memory_share: float) -> Iterator[str]:
    profile = site.profile
    measured = site.profile.measured
    if measured is None:
        return
    needed = measured.base_bytes + site.rank * measured.bytes_per_rank
    if needed > memory_share * profile.memory_bytes:
        yield (
            f"{site.name}: a step at rank {site.rank} takes {human_bytes(needed)} as probed, which is more than "
            f"{memory_share:.0%} of the device's {human_bytes(profile.memory_bytes)}"
        )
