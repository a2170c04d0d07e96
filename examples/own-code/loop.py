"""A plain PyTorch training loop that joins a federation. Usage: python loop.py SITE SETTINGS."""

import sys

import torch
from sklearn.datasets import load_digits

import raflora

site_number, settings = int(sys.argv[1]), sys.argv[2]
digits = load_digits()
images, labels = torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)
test, train = slice(0, 300), slice(300 + site_number, None, 2)  # each site gets every other image

torch.manual_seed(0)  # every site must have the same base model
model = torch.nn.Sequential()
model.add_module("hidden", torch.nn.Linear(64, 128))
model.add_module("bend", torch.nn.ReLU())
model.add_module("head", torch.nn.Linear(128, 10))


def evaluate() -> dict[str, float]:
    """Evaluate the adapter that was just published."""
    return {"accuracy": float((model(images[test]).argmax(1) == labels[test]).float().mean())}


with raflora.join(
    settings, model, num_examples=len(labels[train]), evaluate=evaluate, num_test_examples=len(labels[test])
) as site:
    for round in site:
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        optimizer = torch.optim.Adam(trained, lr=round.plan.learning_rate)
        for _ in range(int(round.plan.local_epochs)):
            for batch in torch.randperm(len(labels[train])).split(round.plan.batch_size):
                loss = torch.nn.functional.cross_entropy(model(images[train][batch]), labels[train][batch])
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
        round.submit(metrics={"train_loss": loss.item()})

print(f"site {site_number}: accuracy {evaluate()['accuracy']:.1%} with the final adapter")
