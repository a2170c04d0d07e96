"""The trial of a model for differential privacy: can its gradients be computed, and may examples share a batch?

A batch is safe only if no example's result depends on the other examples or on its padding, because one added record
changes both for many others. The trial never reads the site's records, so its outcome says nothing about them.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import structlog
import torch
from torch import nn

from raflora.common.tasks import Input, Target, task_spec
from raflora.worker.config import DataConfig
from raflora.worker.data.loading import Example
from raflora.worker.readers.rows import Row
from raflora.worker.trainer.dp.clipped_gradients import ClippedGradients
from raflora.worker.trainer.dp.dp_sgd import check_model, check_quantization
from raflora.worker.trainer.dp.per_sample_gradients import NotPrivate, example_gradients
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.out_of_memory import is_out_of_memory
from raflora.worker.trainer.tasks.task import Collator, num_embeddings, tokenizer_in

_LENGTHS = (4, 11, 30)  # of the synthetic examples, in words; the first one gets the most padding
_IMAGE_PIXELS = 224  # per side, for a model that names no size
_SAMPLED_TOKENS = 500  # among which the words are found
_ZERO_SPREAD = 0.02  # of the values that stand in for a parameter that starts at zero
_SEED = 0
_MODEL_ERRORS = (RuntimeError, ValueError, IndexError)
_outcomes: WeakKeyDictionary[nn.Module, bool] = WeakKeyDictionary()

log = structlog.get_logger()


def needs_single_examples(model: AdaptedModel, data: DataConfig | None = None) -> bool:
    """Return whether the model must compute one example at a time. Raises NotPrivate if even that gives no gradient.

    Only the first call tries the model. It uses the input sizes in `data`, and leaves the adapter as it was.
    """
    if model.live not in _outcomes:
        if why := _batch_obstacle(model, data or DataConfig()):
            log.info("the model computes one example at a time, for the privacy guarantee", why=why)
        _outcomes[model.live] = bool(why)
    return _outcomes[model.live]


def _batch_obstacle(model: AdaptedModel, data: DataConfig) -> str:
    """Return why examples may not share a batch, or an empty string. Raises NotPrivate."""
    check_quantization(model.live)  # before the preparation computes with the model
    config = DataConfig(image_size=data.image_size)  # with the default names of the columns
    preparation = model.task.prepare(model.folder, model.base, model.labels, config)
    words = _words_of(model) if task_spec(model.task.name).input in (Input.TEXT, Input.PROMPT) else []
    examples = [_synthetic_example(model, preparation, words, length) for length in _LENGTHS]
    with _trial_state(model):
        check_model(model.live)
        with example_gradients(model.live) as collected:
            work = ClippedGradients(model, preparation.collator, collected, len(examples))
            if task_spec(model.task.name).is_vision_language:
                _check_single(model, work, examples[-1])
                return "the projector gets the images of all examples together"
            try:
                work.try_out(examples)
                why = ""
            except (NotPrivate, *_MODEL_ERRORS) as error:
                why = "a batch does not fit" if is_out_of_memory(error) else "a batch gives other gradients, or none"
            if why:
                _check_single(model, work, examples[-1])
                return why
        # A reach of 0 proves nothing, as for a model without an embedding table.
        if not 0 < _reach(model, preparation.collator, examples) <= _reach(model, preparation.collator, examples[:1]):
            return "an example may read its padding or the other examples"
    return _long_input_obstacle(model.base.config.get_text_config().to_dict(), data.max_length)


def _synthetic_example(model: AdaptedModel, preparation: Any, words: Sequence[str], length: int) -> Example:
    """Return a random example. It goes through the task's preparation, which adds the tokens that a model expects."""
    spec = task_spec(model.task.name)
    config = model.base.config
    generator = np.random.default_rng((_SEED, length))
    if spec.input is Input.AUDIO:
        example: Example = preparation.longest_example(generator.integers(0, config.vocab_size, length).tolist())
        return example
    values: dict[str, Any]
    if spec.input is Input.IMAGE:
        sides = np.broadcast_to(getattr(config, "image_size", None) or _IMAGE_PIXELS, 2)
        values = {"image": generator.integers(0, 256, tuple(sides)).tolist()}
    elif spec.input is Input.FEATURES:
        shape = (length, config.hidden_size) if config.num_hidden_layers else (config.hidden_size,)
        values = {"features": generator.standard_normal(shape)}
    else:
        text, other = map(" ".join, generator.choice(words, (2, length)))
        values = {"text": text} if spec.has_head else {"prompt": text if spec.is_encoder_decoder else words[0]}
        values |= {"chosen": text, "rejected": other} if spec.target is Target.PREFERENCE else {"response": other}
    row = Row("a synthetic record", Path(), values)
    if spec.target is Target.TAGS:
        tokens, _ = next(preparation.chunks(row.text("text")))
        return {**tokens, "labels": [0] * len(tokens["input_ids"])}
    if spec.has_head:
        return {**preparation.inputs(row), "labels": 0 if spec.target is Target.CLASS else [1.0] * len(model.labels)}
    labeled: Mapping[str, Any] = preparation.example(row)
    return labeled


def _words_of(model: AdaptedModel) -> list[str]:
    """Return words from the model's vocabulary."""
    tokenizer = tokenizer_in(model.folder)
    known = min(len(tokenizer), num_embeddings(model.base))
    tokens = range(0, known, 1 + known // _SAMPLED_TOKENS)
    words = (tokenizer.decode([token], skip_special_tokens=True).strip() for token in tokens)
    return [word for word in words if word.isalnum()] or ["a", "b"]


@contextmanager
def _trial_state(model: AdaptedModel) -> Iterator[None]:
    """Give zero parameters random values, without which some gradients vanish. Restore them and the modes after."""
    generator = np.random.default_rng(_SEED)
    modes = [(module, module.training) for module in model.live.modules()]
    zeros = [parameter.data for parameter in model.live.parameters() if parameter.requires_grad and not parameter.any()]
    try:
        for values in zeros:
            values.copy_(torch.from_numpy(generator.normal(0.0, _ZERO_SPREAD, values.shape)).to(values.dtype))
        yield
    finally:
        for values in zeros:
            values.zero_()
        for module, was_training in modes:
            module.training = was_training
        model.live.zero_grad(set_to_none=True)


def _check_single(model: AdaptedModel, work: ClippedGradients, example: Example) -> None:
    """Raise NotPrivate if the gradient of a single example cannot be computed."""
    model.live.zero_grad(set_to_none=True)  # a failed pass may have left some
    try:
        work.dense([example], ())
    except _MODEL_ERRORS as error:
        if is_out_of_memory(error):
            raise
        raise NotPrivate(
            f"policy.privacy: a {type(model.base).__name__} gives no gradient for a single example ({error}); use "
            "other target_modules or another base model"
        ) from None


def _reach(model: AdaptedModel, collator: Collator, examples: list[Example]) -> int:
    """Return the number of input vectors in the batch on which the first example's loss depends.

    The gradient of any other vector is exactly zero. Unlike a comparison of results, this finds a weak dependence even
    in bfloat16.
    """
    inputs = {name: value.to(model.device) for name, value in collator(examples).items()}
    vectors: list[torch.Tensor] = [
        value.requires_grad_() for name, value in inputs.items() if name != "labels" and value.is_floating_point()
    ]

    def watch(_table: nn.Module, _tokens: Any, embedded: torch.Tensor) -> torch.Tensor:
        vectors.append(embedded.detach().requires_grad_())
        return vectors[-1].clone()  # which the model may change in place

    model.live.eval()
    size = num_embeddings(model.base) if "input_ids" in inputs else 0
    with ExitStack() as hooks, torch.autocast(model.device.type, model.dtype, enabled=model.dtype != torch.float32):
        for module in model.live.modules():
            if isinstance(module, nn.Embedding) and module.num_embeddings == size:
                hooks.enter_context(module.register_forward_hook(watch))
        loss = model.task.example_losses(model.live, inputs)[0]
    gradients = torch.autograd.grad(loss, vectors, allow_unused=True) if vectors else ()
    return sum(int(gradient.ne(0).any(dim=-1).sum()) for gradient in gradients if gradient is not None)


def _long_input_obstacle(config: Mapping[str, Any], max_length: int) -> str:
    """Return how the model's configuration couples long examples, which short ones cannot show, or an empty string."""
    if any(value and "capacity" in name for name, value in config.items()):
        return "the examples of a batch compete for the capacity of the experts"
    rope = config.get("rope_parameters") or {}
    if rope.get("rope_type") == "longrope" and max_length > rope.get("original_max_position_embeddings", 0):
        return "the longest example of a batch decides the position encoding"
    return ""
