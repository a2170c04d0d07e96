"""The Flower client, which trains an adapter of the rank that fits its hardware."""

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from peft import get_peft_model_state_dict, set_peft_model_state_dict

from raflora_app.model import adapted

app = ClientApp()


@app.train()
def train(message: Message, context: Context) -> Message:
    """Train the leading ranks of the global adapter on this site's data."""
    rank = int(context.node_config["rank"])  # choose it to fit the GPU: flower-supernode --node-config "rank=2"
    model = adapted(rank)
    received = message.content["arrays"].to_torch_state_dict()
    sliced = {key: value[:rank] if "lora_A" in key else value[:, :rank] for key, value in received.items()}
    set_peft_model_state_dict(model, sliced)
    x = torch.randn(64, 16, generator=torch.Generator().manual_seed(context.node_id % 1000))
    optimizer = torch.optim.Adam((p for p in model.parameters() if p.requires_grad), lr=0.02)
    for _ in range(30):
        loss = torch.nn.functional.mse_loss(model(x), x.flip(1))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    metrics = {"num-examples": len(x), "train_loss": loss.item(), "rank": rank}
    content = {"arrays": ArrayRecord(get_peft_model_state_dict(model)), "metrics": MetricRecord(metrics)}
    return Message(content=RecordDict(content), reply_to=message)
