"""The pfl-research simulation with one torchrun process per worker. It runs in .venv-rivals: on_pfl.py FOLDER."""

import json
import os
import sys
import time
from contextlib import redirect_stdout
from functools import partial
from typing import Any

import torch
from pfl.aggregate.simulate import SimulatedBackend
from pfl.algorithm.base import NNAlgorithmParams
from pfl.algorithm.federated_averaging import FederatedAveraging
from pfl.callback.base import TrainingProcessCallback
from pfl.data.federated_dataset import FederatedDataset
from pfl.data.sampling import get_user_sampler
from pfl.hyperparam import NNTrainHyperParams
from pfl.metrics import Metrics, Weighted
from pfl.model.pytorch import PyTorchModel
from rival_client import client_in


class Classifier(torch.nn.Module):
    """The model, with the two methods that pfl requires."""

    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model

    def loss(self, pixels: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        """Return the training loss."""
        self.model.train()
        loss: torch.Tensor = self.model(pixel_values=pixels, labels=labels.long()).loss  # pfl makes all data floats
        return loss

    def metrics(self, pixels: torch.Tensor, labels: torch.Tensor) -> dict[str, Weighted]:
        """Return the metrics, which pfl requests before and after the first round's clients."""
        with torch.no_grad():
            return {"loss": Weighted(self.loss(pixels, labels).item() * len(labels), len(labels))}


class Clock(TrainingProcessCallback):
    """A callback that records the duration of every round."""

    def __init__(self) -> None:
        self._last = time.perf_counter()
        self.round_seconds: list[float] = []

    def after_central_iteration(self, *_: Any, **__: Any) -> tuple[bool, Metrics]:
        """Record the round and continue training."""
        now = time.perf_counter()
        self.round_seconds.append(now - self._last)
        self._last = now
        return False, Metrics()


client = client_in(sys.argv[1])
setting = client.setting
clock = Clock()
classifier = Classifier(client.model)
model = PyTorchModel(
    model=classifier,
    local_optimizer_create=partial(torch.optim.AdamW, weight_decay=0.0),
    central_optimizer=torch.optim.SGD(client.trained, lr=1.0),
)
users = list(range(setting["clients"]))
data = FederatedDataset.from_slices(
    {user: [each.numpy() for each in client.pictures[user]] for user in users}, get_user_sampler("random", users)
)
with redirect_stdout(sys.stderr):  # standard output is reserved for the result
    FederatedAveraging().run(
        algorithm_params=NNAlgorithmParams(
            central_num_iterations=setting["rounds"],
            evaluation_frequency=setting["rounds"],
            train_cohort_size=setting["per_round"],
            val_cohort_size=0,
        ),
        backend=SimulatedBackend(training_data=data, val_data=data),
        model=model,
        model_train_params=NNTrainHyperParams(
            local_num_epochs=1,
            local_learning_rate=setting["rate"],
            local_batch_size=setting["batch"],
            local_max_grad_norm=1.0,
        ),
        callbacks=[clock],
    )
if os.environ.get("RANK", "0") == "0":
    print(json.dumps({"round_seconds": clock.round_seconds}), flush=True)
