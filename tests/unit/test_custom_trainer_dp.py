"""A Trainer that somebody has, under differential privacy: one backward pass a record, and what is refused by name."""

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
    """A Trainer of this class."""

    def made(kind: type[Trainer] = Trainer, **more: Any) -> Trainer:
        mine = trainer_of(base, tmp_path)
        return kind(model=model_in(base), args=mine.args, train_dataset=mine.train_dataset, **more)

    return made


class Seen(TrainerCallback):
    """The gradients that each step of the optimizer gets."""

    def __init__(self) -> None:
        self.steps: list[dict[str, torch.Tensor]] = []

    def on_pre_optimizer_step(self, *_: Any, model: Any, **__: Any) -> None:
        self.steps.append({name: p.grad.clone() for name, p in model.named_parameters() if p.grad is not None})


def trained(trainer: Trainer, privacy: Privacy = ALL_WITHOUT_NOISE) -> list[dict[str, torch.Tensor]]:
    """What its optimizer saw."""
    seen = Seen()
    trainer.add_callback(seen)
    with applying_dp_sgd(trainer, privacy):
        trainer.train()
    return seen.steps


def losses_by_count(outputs: Any, labels: torch.Tensor, num_items_in_batch: Any = None) -> torch.Tensor:
    """A loss of one's own, as transformers calls it: a record is one item of its own batch."""
    return functional.cross_entropy(outputs.logits, labels, reduction="sum") / num_items_in_batch


@pytest.mark.parametrize("own_loss", [{}, {"compute_loss_func": losses_by_count}])
def test_a_step_is_the_sum_of_the_clipped_gradients_of_one_backward_pass_a_record(
    make: Make, own_loss: dict[str, Any]
) -> None:
    """Of whatever is trained: here embeddings and norms, too."""
    trainer = make(**own_loss)
    model, records = trainer.model, trainer.train_dataset
    alone = []
    for record in records:
        model.zero_grad()
        logits = model(input_ids=record["input_ids"][None]).logits
        functional.cross_entropy(logits, record["labels"][None]).backward()
        alone.append({name: p.grad for name, p in model.named_parameters() if p.grad is not None})
    norms = [float(torch.cat([gradient.flatten() for gradient in own.values()]).norm()) for own in alone]
    clip = sorted(norms)[len(norms) // 2]  # so that some are cut and some are not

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


def test_afterwards_the_trainer_is_as_it_was(make: Make) -> None:
    trainer = make()
    before = trainer.args.to_dict()
    trained(trainer)
    assert trainer.args.to_dict() == before
    assert not {"training_step", "get_train_dataloader"} & vars(trainer).keys()
    with applying_dp_sgd(trainer, None):
        trainer.train()
    assert trainer.state.global_step == 24  # three epochs of eight batches


class Pairs(Trainer):
    """Each record is told from the others of its batch."""

    def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
        found = model(input_ids=inputs["input_ids"]).logits
        return functional.cross_entropy(found @ found.T, torch.arange(len(found)))


class Remembers(Trainer):
    """A loss against the mean of earlier ones."""

    usual = 0.0

    def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
        loss = model(**inputs).loss
        self.usual = 0.9 * self.usual + 0.1 * float(loss.detach())
        return loss * (1 + self.usual)


class Queues(Trainer):
    """What it has seen counts only once it is enough."""

    def __init__(self, **given: Any) -> None:
        super().__init__(**given)
        self.losses: list[float] = []

    def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
        loss = model(**inputs).loss
        self.losses.append(float(loss.detach()))
        return loss * (1 + (sum(self.losses[-8:]) if len(self.losses) > 8 else 0))


class Counts(Trainer):
    """Keeps in the model what it has seen, even if nothing follows from it yet."""

    def __init__(self, **given: Any) -> None:
        super().__init__(**given)
        self.model.register_buffer("seen", torch.zeros(3))

    def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
        self.model.seen[inputs["labels"]] += 1
        return model(**inputs).loss


class Weighs(Trainer):
    """The optimizer trains something of the loss, too."""

    def create_optimizer(self, model: Any = None) -> Any:
        optimizer = super().create_optimizer(model)
        optimizer.add_param_group({"params": [nn.Parameter(torch.ones(3))]})
        return optimizer


@pytest.mark.parametrize(
    ("kind", "why"),
    [
        (Pairs, "the loss of Pairs holds the records of a batch against each other"),
        (Remembers, "Remembers remembers records in its training step"),
        (Queues, "Queues remembers records in its training step"),
        (Counts, "Counts remembers records in its training step"),
        (Weighs, r"the optimizer trains a tensor \(3,\) that is not the model's"),
    ],
)
def test_a_loss_that_is_not_each_record_s_own_is_refused_by_name(make: Make, kind: type[Trainer], why: str) -> None:
    with pytest.raises(NotPrivate, match=why):
        trained(make(kind))


class Denoises(Trainer):
    """Chance in the loss, as in training by diffusion."""

    def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
        found = model(input_ids=inputs["input_ids"]).logits
        return functional.mse_loss(found, torch.randn_like(found))


def test_chance_in_a_loss_is_no_obstacle(make: Make) -> None:
    assert len(trained(make(Denoises))) == 1


def test_more_steps_than_are_written_down_are_refused(make: Make) -> None:
    trainer = make()

    def twice() -> None:
        with applying_dp_sgd(trainer, ALL_WITHOUT_NOISE):
            trainer.train()
            trainer.train()

    with pytest.raises(NotPrivate, match=r"more steps than are written down for this round \(1\)"):
        twice()


class Balanced(Trainer):
    def _get_train_sampler(self, *_: Any) -> Any:
        return range(3)


def test_what_can_be_known_before_is_refused_at_once_and_together(make: Make) -> None:
    check_trainer(make())
    trainer = make(Balanced)
    trainer.args.packing = True
    trainer.args.optim = "lomo"
    with pytest.raises(NotPrivate) as refused:
        check_trainer(trainer)
    for words in ("set packing=False", "optimizer 'lomo'", "Balanced._get_train_sampler decides who is in a batch"):
        assert words in str(refused.value)


def test_statistics_of_a_batch_are_refused_by_name(make: Make) -> None:
    trainer = make()
    trainer.model.bert.pooler.activation = nn.BatchNorm1d(16)
    with pytest.raises(NotPrivate, match=r"bert\.pooler\.activation is a BatchNorm1d"):
        check_trainer(trainer)
