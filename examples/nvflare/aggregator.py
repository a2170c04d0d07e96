"""An NVIDIA FLARE aggregator based on `raflora.merge`, which accepts adapters of different ranks."""

from nvflare.app_common.abstract.fl_model import FLModel
from nvflare.app_common.aggregators.model_aggregator import ModelAggregator

import raflora


class RankAware(ModelAggregator):
    """An aggregator that combines the sites' adapters per rank index and saves the result as a PEFT folder."""

    def __init__(self, rank: int, folder: str) -> None:
        super().__init__()
        self.rank = rank
        self.folder = folder
        self.merged = None
        self.updates = {}

    def accept_model(self, model: FLModel) -> None:
        """Collect one site's adapter."""
        state = raflora.AdapterState(model.params, {"lora_alpha": model.meta["rank"]}, model.meta["client_name"])
        self.updates[state] = model.meta["num_examples"]

    def aggregate_model(self) -> FLModel:
        """Aggregate the collected adapters into the next global adapter."""
        self.merged = raflora.merge(self.updates, rank=self.rank, previous=self.merged)
        self.merged.save(self.folder, overwrite=True)
        self.info(str(self.merged.report))
        return FLModel(params=self.merged.state_dict("torch"))

    def reset_stats(self) -> None:
        """Clear the collected adapters before each round."""
        self.updates = {}
