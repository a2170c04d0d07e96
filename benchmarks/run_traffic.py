"""The bytes that a site moves in a run of recipe 5, over those of recipe 4: `python -m benchmarks.run_traffic`.

Nothing is trained. Sizes and rounds are those of `raflora plan` for Llama 3.1 8B with the settings of `raflora init`.
Six equal sites make three passes, three at rank 4 and three at the global rank. The rounds depend on speeds and links.
At the lowest speed, only the number of records limits them, which is the worst case. Each machine has eight cores.
"""

import argparse
from collections.abc import Iterator, Sequence
from itertools import product

from benchmarks.common.report import print_table
from raflora.cli.planning.cost import plan_federation, site_traffic
from raflora.cli.planning.inputs import Links, PlanInputs, PlannedSite
from raflora.cli.planning.round_time import Cores
from raflora.cli.planning.rounds import with_planned_rounds
from raflora.common.lora.adapter import AdapterSpec, ModuleShape
from raflora.common.recipe.defaults import LANGUAGE_MODEL, RECIPE_5, Defaults
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.defaults import row_settings
from raflora.coordinator.federation.state import Profile
from raflora.coordinator.manifest import num_rounds_of
from raflora.worker.device.footprint import BaseFacts, StepSetting

BLOCKS = 32
HIDDEN_SIZE = 4096
_BLOCK = ((4096, 4096), (1024, 4096), (1024, 4096), (4096, 4096), (14336, 4096), (14336, 4096), (4096, 14336))
_SITES = 6
_LOW_RANK = 4
GLOBAL_RANK = 64  # recipe 5's, for both recipes
_COLUMNS = ("records/s", "Mbit/s", "mode", "rank", "rounds 4", "rounds 5", "GB 4", "GB 5", "ratio")


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=20_000, help="at all sites together")
    parser.add_argument("--speeds", type=float, nargs="+", default=[2.0, 0.25, 0.001], help="records per second")
    parser.add_argument("--mbit", type=float, nargs="+", default=[100.0, 1000.0], help="of a site's link")
    given = parser.parse_args(arguments)
    rows = []
    for speed, mbit, mode in product(given.speeds, given.mbit, ("plain", "secure")):
        configs = (config_of(row, is_masked=mode == "secure") for row in (LANGUAGE_MODEL, RECIPE_5))
        runs = [_runs(config, given.records, speed, mbit) for config in configs]
        for (rank, old_rounds, old), (_, new_rounds, new) in zip(*runs, strict=True):
            sizes = f"{old / 1e9:.1f}", f"{new / 1e9:.1f}", f"{new / old:.2f}"
            rows.append([f"{speed:g}", f"{mbit:g}", mode, str(rank), str(old_rounds), str(new_rounds), *sizes])
    print_table(_COLUMNS, rows)


def spec_of(blocks: int, hidden_size: int = HIDDEN_SIZE) -> AdapterSpec:
    """Return the linear layers of so many blocks, scaled to this hidden size."""
    shapes = ([side * hidden_size // HIDDEN_SIZE for side in sides] for sides in _BLOCK * blocks)
    return AdapterSpec(tuple(ModuleShape(f"layer.{number}", *shape) for number, shape in enumerate(shapes)))


def config_of(row: Defaults, *, is_masked: bool, hidden_size: int = HIDDEN_SIZE) -> CoordinatorConfig:
    """Return the settings that `raflora init` writes for the whole model."""
    spec = spec_of(BLOCKS, hidden_size)
    settings = row_settings(row, masked=is_masked, narrowest_layer=spec.largest_rank, per_rank=spec.per_rank)
    settings["adapter"]["global_rank"] = GLOBAL_RANK
    settings["adapter"]["target_modules"] = ["all-linear"]
    settings["model"] = {"base_model": "llama-3.1-8b", "task": "causal-lm"}
    settings["rounds"] = {"min_clients": _SITES, "passes": 3, "min_records": row.min_round_records}
    return CoordinatorConfig.model_validate(settings)


def _runs(config: CoordinatorConfig, records: int, speed: float, mbit: float) -> Iterator[tuple[int, int, float]]:
    """Yield the rank, the rounds and the bytes of each kind of site."""
    global_rank = config.adapter.global_rank
    sites = tuple(
        PlannedSite(str(number), rank, "", Profile(rank, records // _SITES, examples_per_second=speed), True)
        for number, rank in enumerate((_LOW_RANK, global_rank) * (_SITES // 2))
    )
    setting = StepSetting(1, 256, extra_core_rank=global_rank)
    links = Links(mbit, _SITES * mbit)
    given = PlanInputs(config, spec_of(BLOCKS), BaseFacts(), setting, sites, links, cores=Cores(8, 8))
    inputs, _ = with_planned_rounds(given)
    for level in plan_federation(inputs).levels:
        yield level.rank, num_rounds_of(inputs.config), sum(site_traffic(inputs, level))


if __name__ == "__main__":
    main()
