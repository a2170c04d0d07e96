"""What a user would write with the usual libraries alone, as the rivals of whole_way.py. It imports no raFLoRA.

python plain_libraries.py classify CHATS
python plain_libraries.py anonymize CHATS
python plain_libraries.py generate PROMPTS ADAPTER MAX_NEW_TOKENS
"""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import transformers

_CLASSIFIER = "openai/privacy-filter"
_BATCH = 32


def classify(records: list[Any]) -> None:
    """Mark the identifiers in every turn."""
    classifier: Any = transformers.pipeline("token-classification", _CLASSIFIER)
    texts = sorted((turn["content"] for record in records for turn in record["messages"]), key=len)
    print(classifier(texts, batch_size=_BATCH, aggregation_strategy="simple"))


def anonymize(records: list[Any]) -> None:
    """Replace the identifiers in every chat with Presidio, whose only recognizer is the same classifier."""
    from presidio_analyzer.predefined_recognizers import HuggingFaceNerRecognizer  # noqa: PLC0415
    from presidio_anonymizer import AnonymizerEngine  # noqa: PLC0415

    texts = ["\n".join(turn["content"] for turn in record["messages"]) for record in records]
    labels = {label.partition("-")[2] for label in transformers.AutoConfig.from_pretrained(_CLASSIFIER).label2id} - {""}
    recognizer = HuggingFaceNerRecognizer(
        model_name=_CLASSIFIER, label_mapping={label: label for label in labels}, chunk_size=max(map(len, texts))
    )
    anonymizer = AnonymizerEngine()
    for text in texts:
        print(anonymizer.anonymize(text, recognizer.analyze(text, recognizer.supported_entities)).text)


def generate(records: list[Any], adapter: str, max_new_tokens: str) -> None:
    """Answer every prompt with the merged model, in batches of similar lengths."""
    from peft import AutoPeftModelForCausalLM  # noqa: PLC0415

    model = AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32).merge_and_unload()
    tokenizer: Any = transformers.AutoTokenizer.from_pretrained(model.name_or_path, padding_side="left")
    chats = [[{"role": "user", "content": prompt}] for prompt in sorted((each["prompt"] for each in records), key=len)]
    for start in range(0, len(chats), _BATCH):
        batch = chats[start : start + _BATCH]
        inputs = tokenizer.apply_chat_template(batch, add_generation_prompt=True, padding=True, return_tensors="pt")
        written = model.generate(**inputs, max_new_tokens=int(max_new_tokens), do_sample=False)
        print(tokenizer.batch_decode(written[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True))


if __name__ == "__main__":
    task, file, *options = sys.argv[1:]
    rows = [json.loads(line) for line in Path(file).read_text().splitlines()]
    programs: dict[str, Callable[..., None]] = {"classify": classify, "anonymize": anonymize, "generate": generate}
    programs[task](rows, *options)
