"""DP-SGD on a custom Trainer: one backward pass per record, and the trainers that are rejected."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from own_trainer import model_in, trainer_of
from tiny_models import save_bert
from torch import nn
from torch.nn import functional
from transformers import Trainer, TrainerCallback

from raflora.worker.trainer.custom.dp import applying_dp_sgd, check_trainer
from raflora.worker.trainer.custom.record_gradients import _unexplained
from raflora.worker.trainer.dp.per_sample_gradients import NotPrivate
from raflora.worker.trainer_protocol import Privacy

pytestmark = pytest.mark.torch

ALL_WITHOUT_NOISE = Privacy(noise=0.0, clip=1e9, sampling_rate=1.0, steps=1)

Make = Callable[..., Any]


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_bert(tmp_path_factory.mktemp("bert"), dropout=0.0)


@pytest.fixture
def make(base: Path, tmp_path: Path) -> Make:
    """Return a factory that builds a Trainer of a given class."""

    def made(kind: type[Trainer] = Trainer, **more: Any) -> Trainer:
        mine = trainer_of(base, tmp_path)
        return kind(model=model_in(base), args=mine.args, train_dataset=mine.train_dataset, **more)

    return made


class Seen(TrainerCallback):
    """Records the gradients at each optimizer step."""

    def __init__(self) -> None:
        self.steps: list[dict[str, torch.Tensor]] = []

    def on_pre_optimizer_step(self, *_: Any, model: Any, **__: Any) -> None:
        self.steps.append({name: p.grad.clone() for name, p in model.named_parameters() if p.grad is not None})


def trained(trainer: Trainer, privacy: Privacy = ALL_WITHOUT_NOISE) -> list[dict[str, torch.Tensor]]:
    """Train, and return the gradients at each optimizer step."""
    seen = Seen()
    trainer.add_callback(seen)
    with applying_dp_sgd(trainer, privacy):
        trainer.train()
    return seen.steps


def losses_by_count(outputs: Any, labels: torch.Tensor, num_items_in_batch: Any = None) -> torch.Tensor:
    """Compute a custom loss with the signature of transformers. Each record is a batch of one item."""
    return functional.cross_entropy(outputs.logits, labels, reduction="sum") / num_items_in_batch


@pytest.mark.parametrize("own_loss", [{}, {"compute_loss_func": losses_by_count}])
def test_a_step_sums_the_clipped_per_record_gradients(make: Make, own_loss: dict[str, Any]) -> None:
    """This covers every trainable parameter, here including embeddings and norms."""
    trainer = make(**own_loss)
    model = trainer.model
    records = trainer.train_dataset
    alone = []
    for record in records:
        model.zero_grad()
        logits = model(input_ids=record["input_ids"][None]).logits
        functional.cross_entropy(logits, record["labels"][None]).backward()
        alone.append({name: p.grad for name, p in model.named_parameters() if p.grad is not None})
    norms = [float(torch.cat([gradient.flatten() for gradient in own.values()]).norm()) for own in alone]
    clip = sorted(norms)[len(norms) // 2]  # the median, so that only some gradients are clipped

    [found] = trained(trainer, Privacy(noise=0.0, clip=clip, sampling_rate=1.0, steps=1))

    for name, gradient in found.items():
        each = [own[name] * min(1.0, clip / norm) for own, norm in zip(alone, norms, strict=True) if name in own]
        expected = torch.stack(each).sum(dim=0) / len(records) if each else torch.zeros_like(gradient)
        torch.testing.assert_close(gradient, expected, rtol=1e-3, atol=1e-6)


def test_each_step_has_noise_even_without_a_record(make: Make) -> None:
    privacy = Privacy(noise=2.0, clip=0.5, sampling_rate=1e-9, steps=3)
    trainer = make()
    steps = trained(trainer, privacy)
    assert len(steps) == trainer.state.global_step == 3
    expected = privacy.noise * privacy.clip / (privacy.sampling_rate * len(trainer.train_dataset))
    for step in steps:
        every = torch.cat([gradient.flatten() for gradient in step.values()])
        assert float(every.std()) == pytest.approx(expected, rel=0.1)
    assert not torch.equal(steps[0]["classifier.weight"], steps[1]["classifier.weight"])


def test_the_trainer_is_restored_afterwards(make: Make) -> None:
    trainer = make()
    before = trainer.args.to_dict()
    trained(trainer)
    assert trainer.args.to_dict() == before
    assert not {"training_step", "get_train_dataloader"} & vars(trainer).keys()
    with applying_dp_sgd(trainer, None):
        trainer.train()
    assert trainer.state.global_step == 24  # three epochs of eight batches


class Pairs(Trainer):
    """Uses a contrastive loss over the records of a batch."""

    def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
        found = model(input_ids=inputs["input_ids"]).logits
        return functional.cross_entropy(found @ found.T, torch.arange(len(found)))


class Remembers(Trainer):
    """Scales the loss by a running mean of earlier losses."""

    usual = 0.0

    def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
        loss = model(**inputs).loss
        self.usual = 0.9 * self.usual + 0.1 * float(loss.detach())
        return loss * (1 + self.usual)


class Queues(Trainer):
    """Keeps a queue of earlier losses, which affects the loss only once it is long enough."""

    def __init__(self, **given: Any) -> None:
        super().__init__(**given)
        self.losses: list[float] = []

    def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
        loss = model(**inputs).loss
        self.losses.append(float(loss.detach()))
        return loss * (1 + (sum(self.losses[-8:]) if len(self.losses) > 8 else 0))


class Counts(Trainer):
    """Counts labels in a model buffer, which does not affect the loss."""

    def __init__(self, **given: Any) -> None:
        super().__init__(**given)
        self.model.register_buffer("seen", torch.zeros(3))

    def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
        self.model.seen[inputs["labels"]] += 1
        return model(**inputs).loss


class Weighs(Trainer):
    """Adds a parameter outside the model to the optimizer."""

    def create_optimizer(self, model: Any = None) -> Any:
        optimizer = super().create_optimizer(model)
        optimizer.add_param_group({"params": [nn.Parameter(torch.ones(3))]})
        return optimizer


@pytest.mark.parametrize(
    ("kind", "why"),
    [
        (Pairs, "the loss of Pairs compares the records of a batch with each other"),
        (Remembers, "Remembers keeps state between training steps"),
        (Queues, "Queues keeps state between training steps"),
        (Counts, "Counts keeps state between training steps"),
        (Weighs, r"the optimizer trains a tensor \(3,\) outside the model"),
    ],
)
def test_a_trainer_without_per_record_gradients_is_rejected_with_the_reason(
    make: Make, kind: type[Trainer], why: str
) -> None:
    with pytest.raises(NotPrivate, match=why):
        trained(make(kind))


class Denoises(Trainer):
    """Uses a random loss, as in diffusion training."""

    def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
        found = model(input_ids=inputs["input_ids"]).logits
        return functional.mse_loss(found, torch.randn_like(found))


def test_a_random_loss_is_accepted(make: Make) -> None:
    assert len(trained(make(Denoises))) == 1


def test_more_steps_than_the_ledger_records_are_rejected(make: Make) -> None:
    trainer = make()

    def twice() -> None:
        with applying_dp_sgd(trainer, ALL_WITHOUT_NOISE):
            trainer.train()
            trainer.train()

    with pytest.raises(NotPrivate, match=r"more steps than the ledger records for this round \(1\)"):
        twice()


class Balanced(Trainer):
    def _get_train_sampler(self, *_: Any) -> Any:
        return range(3)


def test_problems_known_before_training_are_reported_together(make: Make) -> None:
    check_trainer(make())
    trainer = make(Balanced)
    trainer.args.packing = True
    trainer.args.optim = "lomo"
    with pytest.raises(NotPrivate) as refused:
        check_trainer(trainer)
    for words in ("set packing=False", "optimizer 'lomo'", "Balanced._get_train_sampler selects batches"):
        assert words in str(refused.value)


def test_batch_normalization_is_rejected_by_module_name(make: Make) -> None:
    trainer = make()
    trainer.model.bert.pooler.activation = nn.BatchNorm1d(16)
    with pytest.raises(NotPrivate, match=r"bert\.pooler\.activation is a BatchNorm1d"):
        check_trainer(trainer)


@pytest.mark.parametrize("difference", [1.0, 1e-2, 1e-3, 1e-7, 0.0])
def test_similar_records_explain_their_batch_and_nothing_else(difference: float) -> None:
    draw = torch.Generator().manual_seed(0)
    for _ in range(50):
        records = torch.randn(200, generator=draw) + difference * torch.randn(2, 200, generator=draw)
        assert _unexplained(records.mean(0), records) < 1e-5
        assert _unexplained(torch.randn(200, generator=draw), records) > 0.9
