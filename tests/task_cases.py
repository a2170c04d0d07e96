"""For every task in the registry, a tiny model and records as people have them. The conformance suites run on these."""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import soundfile
import torch
from tiny_models import LLAMA_VOCABULARY, WORDS, save_bpe, save_distilbert, save_vit, tiny_llama
from tokenizers.pre_tokenizers import ByteLevel
from transformers import (
    GenerationConfig,
    T5Config,
    T5ForConditionalGeneration,
    WhisperConfig,
    WhisperFeatureExtractor,
    WhisperForConditionalGeneration,
    WhisperTokenizer,
)
from vision_models import save_vision_model

from raflora.worker.trainer.tasks.features import FeatureClassifier, FeatureConfig
from raflora.worker.trainer_protocol import ModelOrder


def save_t5(folder: Path) -> Path:
    torch.manual_seed(0)
    sizes: Any = {"d_model": 16, "d_kv": 8, "d_ff": 24, "num_layers": 1, "num_heads": 2, "dropout_rate": 0.0}
    tokens: Any = {"vocab_size": LLAMA_VOCABULARY, "pad_token_id": 2, "eos_token_id": 1, "decoder_start_token_id": 2}
    T5ForConditionalGeneration(T5Config(**sizes, **tokens)).save_pretrained(folder)
    save_bpe(folder, chat_template=False)
    return folder


def save_whisper(folder: Path) -> Path:
    """A Whisper for one second of English or Chinese, whose tokens are bytes."""
    torch.manual_seed(0)
    special = [f"<|{name}|>" for name in "endoftext startoftranscript en zh translate transcribe notimestamps".split()]  # noqa: SIM905
    vocabulary = {token: number for number, token in enumerate([*sorted(ByteLevel.alphabet()), *special])}
    end, start, english, chinese, translate, transcribe, no_times = range(256, len(vocabulary))
    tokenizer: Any = WhisperTokenizer(vocab=vocabulary, merges=[], pad_token=special[0])
    tokenizer.add_special_tokens({"additional_special_tokens": special[1:]})
    tokenizer.save_pretrained(folder)
    WhisperFeatureExtractor(chunk_length=1).save_pretrained(folder)  # type: ignore[no-untyped-call]
    ids: Any = {"pad_token_id": end, "bos_token_id": end, "eos_token_id": end, "decoder_start_token_id": start}
    sizes: Any = {
        f"{side}_{name}": size
        for side in ("encoder", "decoder")
        for name, size in (("layers", 1), ("attention_heads", 2), ("ffn_dim", 24))
    }
    sizes |= {"d_model": 16, "max_source_positions": 50, "max_target_positions": 32, "begin_suppress_tokens": None}
    model = WhisperForConditionalGeneration(WhisperConfig(vocab_size=len(vocabulary), **sizes, **ids))
    model.generation_config = GenerationConfig(  # type: ignore[no-untyped-call]
        **ids,
        is_multilingual=True,
        lang_to_id={"<|en|>": english, "<|zh|>": chinese},
        task_to_id={"translate": translate, "transcribe": transcribe},
        no_timestamps_token_id=no_times,
    )
    model.save_pretrained(folder)
    return folder


def save_features(folder: Path) -> Path:
    settings: Any = {"hidden_size": 8, "num_hidden_layers": 0, "num_attention_heads": 1}
    FeatureClassifier(FeatureConfig(**settings)).save_pretrained(folder)
    return folder


def save_encoder(folder: Path) -> Path:
    return save_distilbert(folder, dropout=0.0)


def words(number: int) -> list[str]:
    return [WORDS[number % 8], WORDS[number // 8 % 8], *WORDS[: number % 3]]


def text(number: int) -> str:
    return " ".join(words(number))


def image(number: int) -> list[list[int]]:
    found: list[list[int]] = (np.random.default_rng(number).integers(0, 60, (8, 8)) + 60 * (number % 4)).tolist()
    return found


def recording(number: int, folder: Path) -> str:
    """Write a tone in one of several formats and rates."""
    name = f"{number}.{('wav', 'flac')[number % 2]}"
    rate = (8_000, 16_000, 44_100)[number % 3]
    soundfile.write(folder / name, 0.5 * np.sin(np.arange(rate // 2) * (900 + 200 * number) / rate), rate)
    return name


@dataclass(frozen=True)
class Case:
    """A task's model, the federation's labels and head, and a function that makes the record of a number."""

    save: Callable[[Path], Path]
    labels: tuple[str, ...]
    head: tuple[str, ...]
    record: Callable[[int, Path], Mapping[str, Any]]

    def order(self, task: str) -> ModelOrder:
        return ModelOrder(task, self.labels, ("all-linear",), self.head, lora_rank=4, seed=0)

    def write(self, file: Path, numbers: range) -> Path:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("".join(json.dumps(self.record(number, file.parent)) + "\n" for number in numbers))
        return file


_BERT = ("pre_classifier", "classifier")
_VIT = ("classifier",)
_TWO = ("good", "bad")
CASES: Mapping[str, Case] = {
    "sequence-classification": Case(save_encoder, _TWO, _BERT, lambda n, _: {"note": text(n), "mood": _TWO[n % 2]}),
    "image-classification": Case(save_vit, _TWO, _VIT, lambda n, _: {"image": image(n), "label": _TWO[n % 4 // 2]}),
    "feature-classification": Case(
        save_features, _TWO, _VIT, lambda n, _: {"features": [x / 99 for x in image(n)[0]], "label": _TWO[n % 4 // 2]}
    ),
    "causal-lm": Case(tiny_llama, (), (), lambda n, _: {"question": text(n), "answer": " ".join(words(n)[1:])}),
    "token-classification": Case(
        save_encoder,
        ("O", "B-A", "I-A"),
        _VIT,
        lambda n, _: {"tokens": words(n), "tags": ["B-A" if word == "bad" else "O" for word in words(n)]},
    ),
    "multi-label-classification": Case(
        save_encoder, WORDS[:3], _BERT, lambda n, _: {"note": text(n), "codes": "; ".join({*words(n)} & {*WORDS[:3]})}
    ),
    "image-multi-label-classification": Case(
        save_vit, _TWO, _VIT, lambda n, _: {"image": image(n), "good": int(n % 4 > 0), "bad": int(n % 4 > 2)}
    ),
    "regression": Case(
        save_encoder, ("price=2e6..3e6",), _BERT, lambda n, _: {"note": text(n), "Price": f"2.{n % 8}00.000,50"}
    ),
    "image-regression": Case(
        save_vit, ("dose=0..0.004",), _VIT, lambda n, _: {"image": image(n), "dose": n % 4 / 1000}
    ),
    "seq2seq": Case(save_t5, (), (), lambda n, _: {"source": text(n), "target": " ".join(words(n)[1:])}),
    "speech-to-text": Case(
        save_whisper, ("en",), (), lambda n, folder: {"file_name": recording(n, folder), "transcript": text(n)}
    ),
    "image-text-to-text": Case(
        save_vision_model,
        (),
        (),
        lambda n, _: {"image": [image(n + k) for k in range(n % 3)], "question": text(n), "answer": WORDS[n % 4]},
    ),
    "dpo": Case(tiny_llama, (), (), lambda n, _: {"question": text(n), "chosen": text(n % 3), "rejected": "Why"}),
}
