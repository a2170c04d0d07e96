"""The client script, which trains an adapter of the rank that fits its hardware. NVIDIA FLARE passes --rank."""

import argparse

import nvflare.client as flare
import torch
from model import adapted
from peft import get_peft_model_state_dict, set_peft_model_state_dict

parser = argparse.ArgumentParser()
parser.add_argument("--rank", type=int, required=True, help="the LoRA rank that this site trains")
rank = parser.parse_args().rank

flare.init()
model = adapted(rank)
x = torch.randn(64, 16, generator=torch.Generator().manual_seed(rank))  # replace this with the site's data
while flare.is_running():
    received = flare.receive()
    full = {key: torch.as_tensor(value) for key, value in received.params.items()}
    sliced = {key: value[:rank] if "lora_A" in key else value[:, :rank] for key, value in full.items()}
    set_peft_model_state_dict(model, sliced)
    optimizer = torch.optim.Adam((p for p in model.parameters() if p.requires_grad), lr=0.02)
    for _ in range(30):
        loss = torch.nn.functional.mse_loss(model(x), x.flip(1))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    meta = {"rank": rank, "num_examples": len(x)}
    flare.send(flare.FLModel(params=get_peft_model_state_dict(model), metrics={"train_loss": loss.item()}, meta=meta))
