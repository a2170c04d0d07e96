"""A vision-language model's processor: the tokens that stand for an image, its pixels, and batches of them.

The processor only ever gets decoded images, so it opens no file and no URL.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from math import isqrt
from pathlib import Path
from typing import Any

import torch
from PIL import Image
from torch.nn import functional
from transformers import PROCESSOR_MAPPING, AutoConfig, AutoImageProcessor, AutoProcessor, AutoTokenizer

from raflora.worker.trainer.tasks.task import ModelError

_TEXT_INPUTS = ("input_ids", "attention_mask", "labels")
_TOKEN_TYPES = ("token_type_ids", "mm_token_type_ids")
_FIXED: dict[str, Any] = {"local_files_only": True, "trust_remote_code": False}
_SIZES_ONLY = {"do_rescale": False, "do_normalize": False, "resample": Image.Resampling.NEAREST}
_CACHED_SIZES = 4096
_PROBE_SIZE = (64, 64)
PROCESSOR_ERRORS = (OSError, ValueError, LookupError, TypeError, AttributeError, ImportError, ZeroDivisionError)


class VisionProcessor:
    """The processor in a model's folder, with the site's bound on the resolution."""

    def __init__(self, folder: Path | str, image_size: int | None) -> None:
        """Raises ModelError."""
        try:
            stock = _load(folder, {})
            self.tile = _tile_of(stock)
            self.options = _size_options(stock, image_size) if image_size else {}
            self.stock = _load(folder, self.options) if self.options else stock
            self.placeholder = str(self.stock.image_token)
            self.expansion = lru_cache(_CACHED_SIZES)(self._expansion)
            self.expansion(_PROBE_SIZE)
            probe = self._process([Image.new("RGB", _PROBE_SIZE)], **_SIZES_ONLY)
        except PROCESSOR_ERRORS as error:
            raise ModelError(
                f"{folder}: no processor for images with text can be loaded; put the base model's processor and "
                f"tokenizer files into it, or choose another model: {' '.join(str(error).split())}"
            ) from None
        self._typed_tokens = {
            name: {token: kind for token, kind in zip(probe["input_ids"][0], probe[name][0], strict=True) if kind}
            for name in _TOKEN_TYPES
            if name in probe
        }

    @property
    def reserved(self) -> set[str]:
        """The tokens that the model replaces with an image, a video or a recording."""
        names = ("image_token", "video_token", "audio_token")
        owners = (self.stock, self.stock.tokenizer)
        return {str(token) for owner in owners for name in names if (token := getattr(owner, name, None))}

    def tokens_of(self, size: tuple[int, int], *, is_alone: bool = True) -> list[int]:
        """Return the tokens of an image of this width and height."""
        return list(
            self.stock.tokenizer(self.expansion(size, is_alone=is_alone), add_special_tokens=False, verbose=False)[
                "input_ids"
            ]
        )

    def pixels(self, images: Sequence[Image.Image]) -> dict[str, torch.Tensor]:
        """Return the model's inputs for one example's images."""
        found = self._process(images, return_tensors="pt") if images else {}
        return {name: value for name, value in found.items() if name not in (*_TEXT_INPUTS, *_TOKEN_TYPES)}

    def batch(self, examples: Sequence[Mapping[str, Any]], input_ids: torch.Tensor) -> dict[str, torch.Tensor]:
        """Return what the model needs besides these padded tokens: the examples' pixels, and the tokens' types."""
        names = dict.fromkeys(name for example in examples for name in example if name not in _TEXT_INPUTS)
        found = {name: _joined([example[name] for example in examples if name in example]) for name in names}
        for name, kinds in self._typed_tokens.items():
            found[name] = sum((kind * input_ids.eq(token) for token, kind in kinds.items()), input_ids * 0)
        return {name: value.to(input_ids.device) for name, value in found.items()}

    def num_placeholders(self, images: Sequence[Image.Image]) -> int:
        """Return how often the stock processor writes the placeholder for these images in one prompt."""
        ids = self._process(images, **_SIZES_ONLY)["input_ids"][0]
        return list(ids).count(self.stock.tokenizer.convert_tokens_to_ids(self.placeholder))

    def _expansion(self, size: tuple[int, int], *, is_alone: bool = True) -> str:
        """Return the text that replaces an image's placeholder. LLaVA-OneVision tiles only a lone image."""
        images = [Image.new("RGB", each) for each in ([size] if is_alone else [size, _PROBE_SIZE])]
        found = self._process(images, return_text_replacement_offsets=True, **_SIZES_ONLY)
        return str(found["text_replacement_offsets"][0][0]["replacement"])

    def _process(self, images: Sequence[Image.Image], **options: Any) -> Any:
        return self.stock(text=[self.placeholder * len(images)], images=[list(images)], **options)


class ImagePrompt(list[int]):
    """The tokens of a vision-language model's prompt. Its images are decoded when its batch is computed."""

    def __init__(
        self, tokens: Sequence[int], where: str, processor: VisionProcessor, read: Callable[[], Sequence[Image.Image]]
    ) -> None:
        super().__init__(tokens)
        self.where = where
        self.processor = processor
        self.read = read


def image_inputs(prompts: Sequence[Sequence[int]], input_ids: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return the further inputs of a batch that begins with these prompts. Other models' prompts have none."""
    own = [prompt for prompt in prompts if isinstance(prompt, ImagePrompt)]
    return own[0].processor.batch([each.processor.pixels(each.read()) for each in own], input_ids) if own else {}


def _load(folder: Path | str, options: Mapping[str, Any]) -> Any:
    try:
        return AutoProcessor.from_pretrained(folder, **_FIXED, **options)  # type: ignore[no-untyped-call]
    except ImportError, OSError, ValueError:
        return _without_video(folder, options)


def _without_video(folder: Path | str, options: Mapping[str, Any]) -> Any:
    """Load only the tokenizer and the image processor. Qwen-VL's part for videos would need torchvision."""
    stock: Any = PROCESSOR_MAPPING[type(AutoConfig.from_pretrained(folder, **_FIXED))]
    lenient: Any = type(stock.__name__, (stock,), {"check_argument_for_proper_class": lambda *_: None})
    parts = {
        "tokenizer": AutoTokenizer.from_pretrained(folder, **_FIXED),
        "image_processor": AutoImageProcessor.from_pretrained(folder, **_FIXED, **options),
    }
    settings, more = stock.get_processor_dict(folder, local_files_only=True)
    return lenient.from_args_and_dict([parts.get(name) for name in stock.get_attributes()], settings, **more, **options)


def _tile_of(processor: Any) -> int:
    """Return the side of the tiles into which SmolVLM and Idefics3 divide an image, or 0 for another family."""
    return int(dict(getattr(processor.image_processor, "max_image_size", None) or {}).get("longest_edge", 0))


def _size_options(processor: Any, side: int) -> dict[str, Any]:
    """Return the arguments of from_pretrained that bound an image to `side` x `side` pixels. Raises ModelError."""
    images = processor.image_processor
    size = dict(images.size or {})
    edge = {"longest_edge": side}
    if tile := _tile_of(processor):
        step = tile // isqrt(processor.image_seq_len)  # pixels per token
        if side % (tile if side > tile else step):
            raise ModelError(f"data.image_size {side}: use a multiple of {step} up to {tile}, or a multiple of {tile}")
        one_tile = {"do_image_splitting": False, "max_image_size": edge, "image_seq_len": (side // step) ** 2}
        return {"size": edge} | ({} if side > tile else one_tile)
    if hasattr(images, "merge_size") and size.keys() == {"shortest_edge", "longest_edge"}:  # Qwen-VL's are areas
        least = min(size["shortest_edge"], side**2)
        # The checkpoint's min_pixels and max_pixels would take precedence over `size`.
        return {"size": {"shortest_edge": least, "longest_edge": side**2}, "min_pixels": least, "max_pixels": side**2}
    raise ModelError(f"data.image_size {side}: the resolution of a {type(processor).__name__} cannot be set; remove it")


def _joined(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Concatenate along the first dimension. The others are padded with zeros, as processors pad tiles and pixels."""
    largest = [max(sizes) for sizes in zip(*(tensor.shape[1:] for tensor in tensors), strict=True)]
    padded = []
    for tensor in tensors:
        missing = [most - size for most, size in zip(largest, tensor.shape[1:], strict=True)]
        padded.append(functional.pad(tensor, [each for count in reversed(missing) for each in (0, count)]))
    return torch.cat(padded)
