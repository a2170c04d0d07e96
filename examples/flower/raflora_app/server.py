"""Flower's FedAvg strategy with its average replaced by `raflora.merge`, which accepts adapters of different ranks."""

from collections.abc import Iterable

from flwr.app import ArrayRecord, Context, Message, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from peft import get_peft_model_state_dict

import raflora
from raflora_app.model import GLOBAL_RANK, adapted

app = ServerApp()


class RankAware(FedAvg):
    """A strategy that aggregates the sites' adapters separately for each rank index."""

    merged: raflora.MergedAdapter | None = None

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Aggregate the replies into the next global adapter."""
        valid, _ = self._check_and_log_replies(replies, is_train=True)
        if not valid:
            return None, None
        updates = {}
        for reply in valid:
            metrics, name = reply.content["metrics"], str(reply.metadata.src_node_id)
            state = raflora.AdapterState(
                reply.content["arrays"].to_torch_state_dict(), {"lora_alpha": metrics["rank"]}, name
            )
            updates[state] = int(metrics["num-examples"])
        self.merged = raflora.merge(updates, rank=GLOBAL_RANK, previous=self.merged)
        print(f"round {server_round}\n{self.merged.report}")
        mean = self.train_metrics_aggr_fn([reply.content for reply in valid], self.weighted_by_key)
        return ArrayRecord(self.merged.state_dict("torch")), mean


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Run all rounds and save the final adapter."""
    strategy = RankAware(fraction_evaluate=0.0, min_train_nodes=2, min_available_nodes=2)
    initial = ArrayRecord(get_peft_model_state_dict(adapted(GLOBAL_RANK)))
    strategy.start(grid=grid, initial_arrays=initial, num_rounds=int(context.run_config["num-server-rounds"]))
    strategy.merged.save(str(context.run_config["folder"]), overwrite=True)
