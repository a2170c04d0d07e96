"""Tiny random vision-language models with the layouts, processors and prompt conventions of their families."""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from pydicom import Dataset, uid
from tiny_models import BOS, save_bpe
from tokenizers.processors import TemplateProcessing
from transformers import AutoConfig, AutoModelForImageTextToText, AutoTokenizer

_TEXT = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 2, "head_dim": 16}
_TOKENS = {"bos_token_id": 0, "eos_token_id": 1, "pad_token_id": 2, "max_position_embeddings": 512}
_TOWER = {"hidden_size": 32, "intermediate_size": 32, "patch_size": 4, "initializer_range": 0.2}
_VIT = {"num_hidden_layers": 2, "num_attention_heads": 2, "image_size": 16}
_GRID = {"image_grid_pinpoints": [[8, 8], [8, 16], [16, 8], [16, 16]]}
_TURNS = (
    "{% for m in messages %}{{ '<|' + m.role + '|>\\n' }}{% if m.content is string %}{{ m.content }}{% else %}"
    "{% for p in m.content %}{{ 'IMAGE' if p.type == 'image' else p.text }}{% endfor %}{% endif %}"
    "{{ eos_token }}{% endfor %}{% if add_generation_prompt %}{{ '<|assistant|>\\n' }}{% endif %}"
)
# As in LLaVA 1.5, content must have parts, images come first, and there is no token for the start or the end.
_IMAGES_FIRST = (
    "{% for m in messages %}{{ m.role[0] + ': ' }}{% for p in m.content if p.type == 'image' %}{{ '<image>\\n' }}"
    "{% endfor %}{% for p in m.content if p.type == 'text' %}{{ p.text + ' ' }}{% endfor %}{% endfor %}"
    "{% if add_generation_prompt %}a:{% endif %}"
)


@dataclass(frozen=True)
class Family:
    template: str
    tokens: dict[str, str]
    images: dict[str, Any]
    processor: dict[str, Any]
    vision: dict[str, Any]
    text: dict[str, Any] = field(default_factory=dict)
    model: dict[str, Any] = field(default_factory=dict)


FAMILIES = {
    "gemma3": Family(
        "{{ bos_token }}" + _TURNS.replace("IMAGE", "<boi>"),
        {"image_token": "<soft>", "boi_token": "<boi>", "eoi_token": "<eoi>"},
        {"image_processor_type": "Gemma3ImageProcessor", "size": {"height": 16, "width": 16}},
        {"processor_class": "Gemma3Processor", "image_seq_length": 4},
        _VIT | {"vision_use_head": False},
        model={"mm_tokens_per_image": 4, "tie_word_embeddings": False},
    ),
    "qwen3_vl": Family(
        _TURNS.replace("IMAGE", "<vs><|image_pad|><ve>"),
        {
            "image_token": "<|image_pad|>",
            "video_token": "<vid>",
            "vision_start_token": "<vs>",
            "vision_end_token": "<ve>",
        },
        {"image_processor_type": "Qwen2VLImageProcessor", "patch_size": 4, "min_pixels": 64, "max_pixels": 1024},
        {"processor_class": "Qwen3VLProcessor"},
        {"depth": 2, "num_heads": 2, "out_hidden_size": 32, "num_position_embeddings": 16}
        | {"deepstack_visual_indexes": [0]},
        {"rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [4, 2, 2]}},
    ),
    "llava": Family(
        _IMAGES_FIRST,
        {"image_token": "<image>"},
        {"image_processor_type": "CLIPImageProcessor", "size": {"shortest_edge": 8}, "crop_size": 8},
        {"processor_class": "LlavaProcessor", "patch_size": 4, "num_additional_image_tokens": 1}
        | {"vision_feature_select_strategy": "default"},
        _VIT | {"image_size": 8},
    ),
    "llava_onevision": Family(
        _TURNS.replace("IMAGE", "<image>"),
        {"image_token": "<image>", "video_token": "<video>"},
        {"image_processor_type": "LlavaOnevisionImageProcessor", "size": {"height": 8, "width": 8}} | _GRID,
        {"processor_class": "LlavaOnevisionProcessor", "num_image_tokens": 4, "vision_feature_select_strategy": "full"},
        _VIT | {"image_size": 8, "vision_use_head": False},
        model=_GRID,
    ),
    "idefics3": Family(
        _TURNS.replace("IMAGE", "<image>"),
        {"image_token": "<image>", "fake_token": "<fake_token_around_image>", "global_token": "<global-img>"}
        | {"end_token": "<end_of_utterance>"},
        {"image_processor_type": "Idefics3ImageProcessor", "size": {"longest_edge": 32}}
        | {"max_image_size": {"longest_edge": 16}},
        {"processor_class": "Idefics3Processor", "image_seq_len": 4},
        _VIT,
        model={"scale_factor": 2, "pad_token_id": 2},
    ),
}


def save_vision_model(folder: Path, family: str = "llava") -> Path:
    """Only the processor has the chat template, and the tokenizer adds a start token, as in published checkpoints."""
    torch.manual_seed(0)
    own = FAMILIES[family]
    save_bpe(folder, chat_template=False)
    tokenizer: Any = AutoTokenizer.from_pretrained(folder, extra_special_tokens=own.tokens)
    tokenizer.backend_tokenizer.post_processor = TemplateProcessing(f"{BOS} $A", special_tokens=[(BOS, 0)])
    tokenizer.save_pretrained(folder)
    ids = {f"{name}_id": tokenizer.convert_tokens_to_ids(token) for name, token in own.tokens.items()}
    text = {**_TEXT, **_TOKENS, "vocab_size": len(tokenizer), "num_key_value_heads": 2, "initializer_range": 0.2}
    parts = {"text_config": text | own.text, "vision_config": _TOWER | own.vision}
    model = AutoModelForImageTextToText.from_config(AutoConfig.for_model(family, **parts, **ids, **own.model))
    for name, parameter in model.named_parameters():
        if "projection" in name:  # Gemma 3's starts at zero, which would hide the images
            torch.nn.init.normal_(parameter, std=0.2)
    model.save_pretrained(folder)
    files = {"preprocessor_config": own.images, "processor_config": own.processor}
    for name, content in (files | {"chat_template": {"chat_template": own.template}}).items():
        (folder / f"{name}.json").write_text(json.dumps(content))
    return folder


def save_picture(path: Path, seed: int, size: tuple[int, int] = (24, 16)) -> str:
    """Write an image of four random colors, and return its name."""
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(np.random.default_rng(seed).integers(0, 256, (2, 2, 3), np.uint8)).resize(size).save(path)
    return path.name


def save_scan(path: Path, patient: str, brightest: int = 4000) -> str:
    """Write a DICOM file of 16 bits without a window, and return its name."""
    data = Dataset()
    data.set_pixel_data(np.linspace(0, brightest, 256).astype(np.uint16).reshape(16, 16), "MONOCHROME2", 16)
    data.SOPClassUID = uid.CTImageStorage
    data.PatientID = patient
    data.save_as(path, enforce_file_format=True)
    return path.name
