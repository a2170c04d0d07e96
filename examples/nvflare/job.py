"""NVIDIA FLARE's FedAvg with raFLoRA's aggregation, simulated on this machine. Usage: python job.py FOLDER."""

import sys
from pathlib import Path

from aggregator import RankAware
from model import GLOBAL_RANK, GlobalAdapter
from nvflare.app_opt.pt.recipes.fedavg import FedAvgRecipe
from nvflare.client.config import ExchangeFormat
from nvflare.recipe import SimEnv
from nvflare.recipe.utils import set_per_site_config

folder = Path(sys.argv[1]).absolute()
recipe = FedAvgRecipe(
    name="unequal-ranks",
    model=GlobalAdapter(),
    min_clients=2,
    num_rounds=3,
    train_script="client.py",
    server_expected_format=ExchangeFormat.PYTORCH,  # with NumPy, FLARE would expect the site's own shapes back
    aggregator=RankAware(GLOBAL_RANK, str(folder / "adapter")),
)
set_per_site_config(recipe, {"large": {"train_args": "--rank 8"}, "small": {"train_args": "--rank 2"}})
run = recipe.execute(SimEnv(clients=["large", "small"], workspace_root=str(folder / "flare")))
print(f"the adapter is in {folder / 'adapter'}; FLARE's results are in {run.get_result()}")
