"""Compare `raflora predict` with a batched `transformers.pipeline`: `python -m benchmarks.predict`.

Both classify the same texts in batches of 32 on one thread, with a model of MiniLM-L6's shape (random weights, so
nothing is downloaded). The pipeline gets the merged model and texts that are already in memory. `predict` gets the
adapter, and its time includes verifying and loading the model, reading and checking the file, and writing the CSV.
Each ratio is the median CPU time ratio of alternating runs, with the lowest and highest value.
"""

import argparse
import contextlib
import io
import json
import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from peft import LoraConfig, get_peft_model
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import BertConfig, BertForSequenceClassification, PreTrainedTokenizerFast, pipeline

import raflora
from benchmarks.common.turns import MIN_REPETITIONS, cpu_ratio, take_turns, timed
from raflora.cli.prediction.predict import predict
from raflora.cli.results.origin import Origin
from raflora.common.reports.preprocessing import Preprocessing
from raflora.worker.adapter_files.model_record import write_origin
from raflora.worker.trainer.model.base_model import digest_of_weights
from raflora.worker.trainer.quiet import silence_libraries

BATCH = 32
MAX_LENGTH = 64
LABELS = ("a", "b", "c", "d")
_WORDS = 1000


def generated_texts(count: int) -> list[str]:
    """Return texts with log-normal lengths around 12 words, like short customer questions."""
    generator = np.random.default_rng(0)
    lengths = generator.lognormal(np.log(12), 0.5, count).astype(int) + 1
    return [" ".join(f"w{word}" for word in generator.integers(_WORDS, size=length)) for length in lengths]


def exported(folder: Path) -> Any:
    """Write a base model and an adapter, and return a pipeline with the merged model."""
    torch.manual_seed(0)
    vocabulary = {word: number for number, word in enumerate(["[PAD]", "[UNK]", *(f"w{n}" for n in range(_WORDS))])}
    words = Tokenizer(models.WordLevel(vocabulary, unk_token="[UNK]"))  # noqa: S106
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="[PAD]")  # type: ignore[no-untyped-call] # noqa: S106
    shape: dict[str, Any] = {"hidden_size": 384, "num_hidden_layers": 6, "intermediate_size": 1536}
    base = BertForSequenceClassification(BertConfig(**shape, id2label=dict(enumerate(LABELS))))  # type: ignore[no-untyped-call]
    for part in (base, tokenizer):
        part.save_pretrained(folder / "base")
    lora = LoraConfig(r=16, target_modules=["query", "value"], modules_to_save=["classifier"], init_lora_weights=False)
    model = get_peft_model(base, lora)
    model.save_pretrained(str(folder / "adapter"))
    described = ("base", digest_of_weights(folder / "base"), "sequence-classification", LABELS, (), ("classifier",))
    origin = Origin("benchmark", *described, "", "", "", 1, 1, 16, 16, "", preprocessing=Preprocessing(MAX_LENGTH))
    write_origin(folder / "adapter", origin)
    return pipeline("text-classification", model.merge_and_unload().eval(), tokenizer=tokenizer, device="cpu")


def compare(folder: Path, texts: Sequence[str], repetitions: int) -> None:
    """Check that the results agree, then print each contender's speed and its ratio to the pipeline's."""
    stock = exported(folder)
    loaded = raflora.load(folder / "adapter", device="cpu")
    source = folder / "texts.jsonl"
    source.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts), encoding="utf-8")
    options = {"batch_size": BATCH, "truncation": True, "max_length": MAX_LENGTH, "top_k": None}
    for theirs, ours in zip(stock(list(texts[:BATCH]), **options), loaded.predict(texts[:BATCH]), strict=True):
        if any(abs(each["score"] - ours.probabilities[each["label"]]) > 1e-4 for each in theirs):
            raise SystemExit(f"the probabilities differ: {theirs} and {ours}")
    contenders = {
        "transformers.pipeline": timed(lambda: stock(list(texts), **options)),
        "pipeline, texts sorted by length": timed(lambda: stock(sorted(texts, key=len), **options)),
        "raflora.load(...).predict": timed(lambda: loaded.predict(texts)),
        "raflora predict": timed(lambda: predict(folder / "adapter", source, out=folder / "out.csv", overwrite=True)),
    }
    with contextlib.redirect_stdout(io.StringIO()):
        turns = take_turns(contenders, repetitions, warm_ups=0)
    for name, each in turns.items():
        rate = len(texts) / statistics.median(turn.cpu_seconds for turn in each)
        print(
            f"{name:34} {rate:6.0f} texts per CPU second, {cpu_ratio(turns['transformers.pipeline'], each):.2f} times"
        )


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=1000, help="the number of texts")
    parser.add_argument("--repetitions", type=int, default=MIN_REPETITIONS)
    arguments = parser.parse_args()
    silence_libraries()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        compare(Path(folder), generated_texts(arguments.count), arguments.repetitions)


if __name__ == "__main__":
    main()
