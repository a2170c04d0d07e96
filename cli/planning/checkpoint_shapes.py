"""An estimate of a model's layers and size from the names and shapes of its tensors, and of its images' tokens.

No weights are read. tests/integration/test_plan_without_torch.py compares the results with those of transformers.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from math import prod
from typing import Any

from raflora.cli.setup.model_files import (
    BLOCKS,
    DECODER_BLOCKS,
    MetadataUnavailable,
    Shapes,
    attention_widths,
    config_number,
    read_json,
    read_tensor_shapes,
)
from raflora.cli.setup.model_heads import POOLER, TEXTS, families_in, needs_pooler
from raflora.cli.setup.model_layers import ALL_LINEAR
from raflora.cli.support.formatting import named
from raflora.cli.support.output import has_torch
from raflora.common.errors import ConfigError, RafloraError
from raflora.common.lora.adapter import AdapterSpec, ModuleShape, TensorShape
from raflora.common.lora.target_range import output_names
from raflora.common.tasks import first_with_model_of, task_spec
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.adapter_files.layer_names import (
    is_bypassed,
    is_in_language_model,
    is_in_projector,
    loaded_name,
    outside_towers,
)
from raflora.worker.config import ModelConfig
from raflora.worker.device.footprint import BaseFacts

# config.json determines the matrices of these families, which helps with a gated or quantized checkpoint.
_LIKE_LLAMA = families_in("gemma gemma2 gemma3_text llama mistral qwen2 qwen3 smollm3")
_SIZES = (
    "hidden_size",
    "intermediate_size",
    "num_hidden_layers",
    "num_attention_heads",
    "num_key_value_heads",
    "vocab_size",
)
_HEADS = ("num_attention_heads", "num_heads", "n_heads", "n_head", "attention_heads", "encoder_attention_heads")
_UNUSUAL = ("attention_bias", "mlp_bias", "quantization_config", "quantization", "auto_map")
_UNTIED_BY_DEFAULT = families_in("llama mistral qwen2 qwen3")
_TRANSPOSED = families_in("gpt2 gpt-sw3 imagegpt openai-gpt")  # their weights are [in, out]
_TWO_LAYER_CLASSIFIER = families_in("camembert electra longformer mpnet roberta xlm-roberta")
_TWO_VECTORS = families_in("dinov2 dinov2_with_registers")  # the head reads the class token and the patches' mean
_IN_BLOCK = re.compile(r"\.[0-9]+\..*weight$")
_NOT_LINEAR = re.compile(r"embed|relative_|\.experts\.|\.router\.|\.gate\.")
_BUFFER = re.compile(r"position_ids|inv_freq|\.attn\.(masked_)?bias$")
_OUTPUT = re.compile(r"(^|\.)(lm_head|proj_out|cls|vocab_\w+|classifier|pre_classifier|score)\.")
_COPY_OF_SHARED = re.compile(r"coder\.embed_tokens\.")
_LOADED_AS = {"query": "q_proj", "key": "k_proj", "value": "v_proj"}  # transformers renames these in image models
_SIDE = 1024  # of the image that is counted, in pixels


def estimate_shapes(config: CoordinatorConfig, model: str) -> tuple[AdapterSpec, BaseFacts]:
    """Return the adapted layers and the size of a folder's or Hub's model. Raises MetadataUnavailable, ConfigError."""
    settings = read_json(model, "config.json")
    family = str(settings.get("model_type", ""))
    tensors = _loaded_tensors(_stored_tensors(model, settings), settings, config.model.task)
    has_tower = task_spec(config.model.task).is_vision_language
    layers = [
        ModuleShape(name.removesuffix(".weight"), *(reversed(shape) if family in _TRANSPOSED else shape))
        for name, shape in tensors.items()
        if len(shape) == 2 and _is_linear(name, has_tower=has_tower)
    ]
    if config.adapter.target_modules == ALL_LINEAR:
        layers = [layer for layer in layers if not is_bypassed(layer.name, family)]
    saved = config.adapter.modules_to_save
    if task_spec(config.model.task).has_head:
        trained = _head(config, settings)
    else:
        trained = {name: shape for name, shape in tensors.items() if _is_under(name, saved)}
    modules = _targets([layer for layer in layers if not _is_under(layer.name, saved)], config)
    quantizable = [layer for layer in layers if not has_tower or is_in_language_model(layer.name)]
    patch = config_number(settings, "patch_size")
    patches = (config_number(settings, "image_size") // patch) ** 2 + 1 if patch else 0
    base = BaseFacts(
        parameters=sum(map(prod, {**tensors, **trained}.values())),
        linear_parameters=sum(layer.out_features * layer.in_features for layer in quantizable),
        hidden_size=attention_widths(settings)[0],
        layers=_num_blocks(settings),
        heads=config_number(settings, *_HEADS),
        vocabulary=config_number(settings, "vocab_size"),
        tokens=patches or config_number(settings, "max_source_positions"),
        dtype=str(settings.get("dtype") or settings.get("torch_dtype") or "float32"),
        model_type=family,
        is_estimated=True,
    )
    return AdapterSpec(modules, tuple(TensorShape(*each) for each in trained.items())), base


def exact_shapes(config: CoordinatorConfig, model: str) -> tuple[AdapterSpec, BaseFacts] | None:
    """Return what building the model would give, if config.json alone decides it. That saves importing torch."""
    adapter = config.adapter
    if config.model.task != "causal-lm" or adapter.target_modules != ALL_LINEAR or adapter.modules_to_save:
        return None
    try:
        settings = read_json(model, "config.json")
    except MetadataUnavailable:
        return None
    family = str(settings.get("model_type"))
    needed = (*_SIZES, "head_dim") if family.startswith(("gemma", "qwen3")) else _SIZES
    is_complete = all(config_number(settings, name) for name in needed)
    if family not in _LIKE_LLAMA or not is_complete or any(map(settings.get, _UNUSUAL)):
        return None
    spec, base = estimate_shapes(config, model)
    width, queries, grouped = attention_widths(settings)
    vectors = (4 if family in ("gemma2", "gemma3_text") else 2) * width  # a block's norms and biases
    vectors += 2 * config_number(settings, "head_dim") if family in ("gemma3_text", "qwen3") else 0
    vectors += queries + 2 * (grouped or queries) if family == "qwen2" else 0
    return spec, replace(base, parameters=base.parameters + base.layers * vectors + width, is_estimated=False)


def image_tokens_note(model: str, image_size: int | None, max_length: int, *, offline: bool) -> str:
    """Return a note with the tokens of one image, from the model's processor. No weights are read or downloaded."""
    unknown = f"The {max_length:,} tokens of an example include its images, whose tokens were not counted"
    if not has_torch():
        return f"{unknown}: that needs raflora[worker]."
    from raflora.worker.trainer.model.base_model import resolve_folder  # noqa: PLC0415 - torch is slow and optional
    from raflora.worker.trainer.tasks.vision.processor import VisionProcessor  # noqa: PLC0415

    try:
        folder = resolve_folder(ModelConfig(path=model, offline=offline), with_weights=False)
        count = len(VisionProcessor(folder, image_size).tokens_of((_SIDE, _SIDE)))
    except RafloraError as error:
        return f"{unknown}: {error}"
    found = f"An image of {_SIDE} x {_SIDE} pixels takes {count:,} of an example's {max_length:,} tokens"
    if count >= max_length:
        return f"{found}, so it does not fit: raise data.max_length, or set data.image_size."
    return f"{found}. The memory estimate omits the vision tower's activations, which `raflora probe` measures."


def _is_linear(name: str, *, has_tower: bool) -> bool:
    if has_tower and is_in_projector(name):
        return name.endswith(".weight")
    return bool(_IN_BLOCK.search(name) or _is_under(name, [POOLER])) and not _NOT_LINEAR.search(name)


def _stored_tensors(model: str, settings: Mapping[str, Any]) -> Shapes:
    if str(settings.get("model_type")) in _LIKE_LLAMA and all(map(all, (shapes := _llama_matrices(settings)).values())):
        return shapes
    if settings.get("quantization_config") or settings.get("quantization"):
        raise ConfigError(
            f"{model}: a quantized checkpoint packs its weights, which hides their shapes; name the original model, "
            "and pass --quantization"
        )
    return read_tensor_shapes(model)


def _llama_matrices(settings: Mapping[str, Any]) -> Shapes:
    """Return the matrices of a decoder with LLaMA's blocks. A size that config.json lacks is 0."""
    width, queries, grouped = attention_widths(settings)
    inner = config_number(settings, "intermediate_size")
    block = {
        "self_attn.q_proj": (queries, width),
        "self_attn.k_proj": (grouped or queries, width),
        "self_attn.v_proj": (grouped or queries, width),
        "self_attn.o_proj": (width, queries),
        "mlp.gate_proj": (inner, width),
        "mlp.up_proj": (inner, width),
        "mlp.down_proj": (width, inner),
    }
    words = (config_number(settings, "vocab_size"), width)
    shapes = {"model.embed_tokens.weight": words}
    if not settings.get("tie_word_embeddings", settings["model_type"] not in _UNTIED_BY_DEFAULT):
        shapes["lm_head.weight"] = words
    for index in range(_num_blocks(settings)):
        shapes |= {f"model.layers.{index}.{name}.weight": shape for name, shape in block.items()}
    return shapes


def _num_blocks(settings: Mapping[str, Any]) -> int:
    blocks = config_number(settings, *BLOCKS, "encoder_layers")
    if settings.get("is_encoder_decoder"):
        blocks += config_number(settings, *DECODER_BLOCKS) or blocks
    return blocks


def _loaded_tensors(stored: Shapes, settings: Mapping[str, Any], task: str) -> Shapes:
    """Leave out buffers, copies of tied weights, and the parts of the checkpoint that the task replaces."""
    unused = [_BUFFER]
    if task_spec(task).has_head or settings.get("tie_word_embeddings"):
        unused.append(_OUTPUT)
    if any(_is_under(name, ["shared"]) for name in stored):
        unused.append(_COPY_OF_SHARED)
    if not needs_pooler(task, str(settings.get("model_type"))):
        unused.append(re.compile(POOLER))
    return {loaded_name(name): shape for name, shape in stored.items() if not any(one.search(name) for one in unused)}


def _head(config: CoordinatorConfig, settings: Mapping[str, Any]) -> Shapes:
    """Return the tensors of a new head: the output layer, and square layers before it."""
    layers = sorted(config.adapter.modules_to_save, key=lambda name: name in ("classifier", "score"))
    family = str(settings.get("model_type"))
    if layers and family in _TWO_LAYER_CLASSIFIER and first_with_model_of(config.model.task) == TEXTS:
        layers[-1:] = ["classifier.dense", "classifier.out_proj"]
    width = attention_widths(settings)[0] * (2 if family in _TWO_VECTORS else 1)
    if layers and not width:
        raise ConfigError(f"config.json does not give the width of a {family} model's head")
    shapes: dict[str, tuple[int, ...]] = {}
    for name in layers:
        outputs = len(output_names(config.model.task, config.model.labels)) if name == layers[-1] else width
        shapes[f"{name}.weight"] = (outputs, width)
        if name != "score":
            shapes[f"{name}.bias"] = (outputs,)
    return shapes


def _targets(layers: Sequence[ModuleShape], config: CoordinatorConfig) -> tuple[ModuleShape, ...]:
    targets = config.adapter.target_modules
    chosen: dict[str, ModuleShape] = {}
    for target in targets:
        found = {layer.name: layer for layer in layers if targets == ALL_LINEAR or _matches(layer.name, target)}
        if not found:
            endings = named(sorted({layer.name.rpartition(".")[2] for layer in layers})) or "nothing"
            raise ConfigError(f"target_modules {target!r}: no match among the stored layers, which end in {endings}")
        chosen |= {name: found[name] for name in outside_towers(found, config.model.task)}
    return tuple(chosen.values())


def _matches(name: str, target: str) -> bool:
    parent, _, last = name.rpartition(".")
    return any(fnmatchcase(f".{parent}.{ending}", f"*.{target}") for ending in (last, _LOADED_AS.get(last, last)))


def _is_under(name: str, modules: Sequence[str]) -> bool:
    return any(f".{module}." in f".{name}." for module in modules)
