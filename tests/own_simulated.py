"""A custom script that trains a simulation's clients: python own_simulated.py FILE. It logs its tasks to FILE."""

import sys
from pathlib import Path

import torch
from own_sites import IN, Tiny

import raflora


def main(file: str) -> None:
    model = Tiny()
    x = torch.randn(2000, IN, generator=torch.Generator().manual_seed(0))

    def evaluate() -> dict[str, float]:
        error = (model(x[:50]) - x[:50].flip(1)).abs()
        return {"accuracy": float((error < 0.5).float().mean()), "eval_loss": float(error.mean())}

    seen = []
    with raflora.join("unused", model, num_examples=len(x), evaluate=evaluate, num_test_examples=50) as site:
        for round in site:
            mine = x[list(round.examples)]
            optimizer = torch.optim.Adam(
                (p for p in model.parameters() if p.requires_grad), lr=round.plan.learning_rate
            )
            for _ in range(round.plan.local_steps):
                loss = torch.nn.functional.mse_loss(model(mine), mine.flip(1))
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
            round.submit(metrics={"train_loss": loss.item()})
            seen.append(f"{round.rank} {len(mine)}")
    Path(file).write_text("\n".join(seen))


if __name__ == "__main__":
    main(*sys.argv[1:])
