"""A token classifier that reads texts of any length, in overlapping windows."""

import gc
from collections.abc import Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

import structlog
import tokenizers
import torch
from safetensors import SafetensorError
from transformers import AutoConfig, AutoModelForTokenClassification, AutoTokenizer

from raflora.common.errors import ConfigError
from raflora.worker.config import DEFAULT_CLASSIFIER
from raflora.worker.deidentification import privacy_filter
from raflora.worker.deidentification.labels import Prediction, entity_of, kind_of_label

_WINDOW_TOKENS = 512
_BATCH_TOKENS = 4096
_UNPADDED_TOKENS = 8192
_LOWEST_SCORE = 0.01  # of the tokens that are returned
_PRIVACY_FILTER = "openai_privacy_filter"

log = structlog.get_logger()


class TokenClassifier:
    """A transformers model in a folder. Its weights are loaded when the first text needs them."""

    def __init__(self, name: str, folder: Path, device: torch.device) -> None:
        """Read the labels and the tokenizer. Raises ConfigError if the model cannot mark identifiers."""
        self.name = name
        self._folder = folder
        self._device = device
        try:
            self._config = AutoConfig.from_pretrained(folder)
            self._tokenizer: Any = AutoTokenizer.from_pretrained(folder)
        except (OSError, ValueError) as error:
            raise self._unusable(str(error).partition("\n")[0]) from None
        if not any(each.endswith("ForTokenClassification") for each in self._config.architectures or ()):
            raise self._unusable(f"it is a {', '.join(self._config.architectures or ['model of unknown class'])}")
        if not self._tokenizer.is_fast or not any(folder.glob("*.safetensors")):
            raise self._unusable("it needs a tokenizer.json and weights in safetensors")
        self._entities = [entity_of(self._config.id2label[index]) for index in range(self._config.num_labels)]
        self._replaced = [index for index, entity in enumerate(self._entities) if kind_of_label(entity)]
        if "" not in self._entities or not self._replaced:
            labels = ", ".join(self._config.id2label.values())
            raise self._unusable(f"its labels are {labels:.200}, but O and a label of an identifier are needed")

    @property
    def ignored_labels(self) -> list[str]:
        """The entities that are not replaced, such as organizations."""
        return sorted({entity for entity in self._entities if entity and not kind_of_label(entity)})

    @cached_property
    def stamp(self) -> str:
        """A text that changes whenever the predictions may."""
        files = sorted(file for file in self._folder.iterdir() if file.is_file())
        stamps = [(file.name, file.stat().st_size, file.stat().st_mtime_ns) for file in files]
        return ascii([stamps, self._replaced, _WINDOW_TOKENS, tokenizers.__version__])

    def reads(self, text: str) -> bool:
        """Return whether the site has chosen it, and its vocabulary has most of a text. The default is for English."""
        ids = self._tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"]
        return self.name != DEFAULT_CLASSIFIER and 2 * ids.count(self._tokenizer.unk_token_id) < len(ids)

    def predict(self, texts: Sequence[str]) -> list[list[Prediction]]:
        """Return each text's marked tokens. A token in two windows has a prediction from each. Raises ConfigError."""
        # RoBERTa reserves two positions.
        longest = min(_WINDOW_TOKENS, getattr(self._config, "max_position_embeddings", _WINDOW_TOKENS + 2) - 2)
        windows = self._tokenizer(
            list(texts),
            truncation=True,
            max_length=longest,
            stride=longest // 8,
            return_overflowing_tokens=True,
            return_offsets_mapping=True,
            split_special_tokens=True,
        )
        found: list[list[Prediction]] = [[] for _ in texts]
        for batch in _batches([len(ids) for ids in windows["input_ids"]], is_padded=not self._is_privacy_filter):
            for index, shares in zip(batch, self._shares([windows["input_ids"][n] for n in batch]), strict=True):
                scores = shares.sum(-1).tolist()
                tokens = zip(windows["offset_mapping"][index], scores, shares.argmax(-1).tolist(), strict=False)
                found[windows["overflow_to_sample_mapping"][index]] += [
                    Prediction(start, end, self._entities[self._replaced[label]], round(score, 3))
                    for (start, end), score, label in tokens
                    if start < end and score >= _LOWEST_SCORE
                ]
        return found

    @property
    def _is_privacy_filter(self) -> bool:
        return bool(self._config.model_type == _PRIVACY_FILTER)

    def _shares(self, windows: list[list[int]]) -> list[torch.Tensor]:
        """Return each window's probabilities of the replaced labels, [tokens, labels]. Padding may follow."""
        try:
            return self._shares_on_device(windows)
        except torch.OutOfMemoryError:
            if self._device.type == "cpu":
                raise ConfigError(f"classifier {self.name}: does not fit in this machine's memory") from None
        log.warning("the classifier goes on on the CPU", classifier=self.name, why=f"it does not fit on {self._device}")
        self.__dict__.pop("_model", None)
        gc.collect()  # the caller empties the device's cache before it loads the base model
        self._device = torch.device("cpu")
        return self._shares(windows)

    def _shares_on_device(self, windows: list[list[int]]) -> list[torch.Tensor]:
        try:
            model = self._model
            with torch.inference_mode():
                if self._is_privacy_filter:
                    logits = privacy_filter.logits_of(model, windows, self._device)
                else:
                    logits = model(**self._padded(windows)).logits
        except (OSError, ValueError, SafetensorError) as error:  # the privacy filter's experts are read only now
            raise self._unusable(str(error).partition("\n")[0]) from error
        shares = [own.softmax(-1)[:, self._replaced].cpu() for own in logits]
        if not torch.cat(shares).isfinite().all():
            raise self._unusable("its outputs are not finite")
        return shares

    def _padded(self, windows: list[list[int]]) -> dict[str, torch.Tensor]:
        width = max(map(len, windows))
        padding = self._tokenizer.pad_token_id or 0
        ids = torch.tensor([each + [padding] * (width - len(each)) for each in windows], device=self._device)
        mask = torch.tensor([[1] * len(each) + [0] * (width - len(each)) for each in windows], device=self._device)
        return {"input_ids": ids, "attention_mask": mask}

    @cached_property
    def _model(self) -> Any:
        """The model in float32, since 16 bits would let the other texts of a batch change a prediction."""
        is_filter = self._is_privacy_filter
        options = privacy_filter.loading_options(self._config, self._device) if is_filter else {"dtype": torch.float32}
        loader: Any = AutoModelForTokenClassification
        try:
            model, loaded = loader.from_pretrained(
                self._folder, use_safetensors=True, output_loading_info=True, **options
            )
        except torch.OutOfMemoryError:
            raise
        except Exception as error:  # transformers and safetensors raise many types for a damaged file
            raise self._unusable(str(error).partition("\n")[0]) from error
        if missing := sorted(loaded["missing_keys"]):
            raise self._unusable(f"its weights lack {missing[0]}")
        return privacy_filter.widened(model) if is_filter else model.to(self._device)

    def _unusable(self, why: str) -> ConfigError:
        return ConfigError(f"classifier {self.name}: not a usable token classifier: {why}")


def _batches(lengths: Sequence[int], *, is_padded: bool) -> Iterator[list[int]]:
    """Yield the indices of the windows that are not empty, in batches of similar lengths."""
    batch: list[int] = []
    total = 0
    for index in sorted((index for index, length in enumerate(lengths) if length), key=lengths.__getitem__):
        total += lengths[index]
        if (len(batch) + 1) * lengths[index] > _BATCH_TOKENS if is_padded else total > _UNPADDED_TOKENS:
            yield batch
            batch = []
            total = lengths[index]
        batch.append(index)
    if batch:
        yield batch
