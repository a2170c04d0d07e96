"""A custom training script that torchrun starts in two local processes, which split every batch."""

import sys
from pathlib import Path

import torch
from own_sites import EXAMPLES, Tiny, data
from torch import distributed
from torch.nn.parallel import DistributedDataParallel

import raflora


def main(settings: str) -> None:
    distributed.init_process_group("gloo")
    rank = distributed.get_rank()
    model = Tiny()
    with raflora.join(settings, model, num_examples=EXAMPLES) as site:
        for round in site:
            shared = DistributedDataParallel(site.model)
            optimizer = torch.optim.SGD((p for p in shared.parameters() if p.requires_grad), lr=0.1)
            x, y = (part[rank::2] for part in data(0))
            for _ in range(round.plan.local_steps):
                loss = torch.nn.functional.mse_loss(shared(x), y)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
            round.submit(metrics={"train_loss": loss.item()})
    total = sum(float(p.detach().double().sum()) for p in site.model.parameters())
    Path(f"{settings}.{rank}").write_text(repr(total))


if __name__ == "__main__":
    main(*sys.argv[1:])
