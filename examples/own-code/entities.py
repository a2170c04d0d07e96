"""Named-entity recognition of drugs and doses with a custom loss. Usage: python entities.py SITE SETTINGS [MODEL]."""

import random
import sys

import torch
from nervaluate import Evaluator
from transformers import (
    AutoModelForTokenClassification,
    AutoTokenizer,
    DataCollatorForTokenClassification,
    Trainer,
    TrainingArguments,
)

import raflora

TAGS = ["O", "B-DRUG", "B-DOSE", "I-DOSE"]
DRUGS = ("aspirin", "ibuprofen", "metformin", "insulin", "heparin", "digoxin", "warfarin", "codeine")
WORDS = ("please", "start", "stop", "with", "daily", "before", "meals", "and", "then", "give", "the", "patient")

site_number, settings = int(sys.argv[1]), sys.argv[2]
base = sys.argv[3] if len(sys.argv) > 3 else "sentence-transformers/all-MiniLM-L6-v2"
tokenizer = AutoTokenizer.from_pretrained(base)


def prescription(rng: random.Random) -> dict[str, list[int]]:
    """Generate random words followed by a drug and its dose. Only the first token of each word is labeled."""
    words = [(word, "O") for word in rng.choices(WORDS, k=rng.randint(3, 8))]
    words += [(rng.choice(DRUGS), "B-DRUG"), (str(rng.randint(1, 900)), "B-DOSE"), ("mg", "I-DOSE")]
    tokens = tokenizer([word for word, _ in words], is_split_into_words=True)
    word_ids = tokens.word_ids()
    is_first = [i is not None and i != previous for previous, i in zip([None, *word_ids], word_ids, strict=False)]
    labels = [TAGS.index(words[i][1]) if first else -100 for i, first in zip(word_ids, is_first, strict=True)]
    return {"input_ids": tokens["input_ids"], "attention_mask": tokens["attention_mask"], "labels": labels}


def own_loss(outputs, labels, num_items_in_batch=None):  # noqa: ANN001, ANN201, ARG001 - transformers' signature
    """Compute the cross-entropy with entity tokens weighted four times, because most words are not entities."""
    weight = torch.tensor([1.0, 4.0, 4.0, 4.0])
    return torch.nn.functional.cross_entropy(outputs.logits.flatten(0, 1), labels.flatten(), weight=weight)


def entities_found(prediction):  # noqa: ANN001, ANN201
    """Compute the entity-level F1 score."""
    pred, true = prediction.predictions.argmax(-1), prediction.label_ids
    tags = [[[TAGS[t] for t in row[mask]] for row, mask in zip(ids, true >= 0, strict=True)] for ids in (true, pred)]
    return {"f1": Evaluator(*tags, tags=["DRUG", "DOSE"], loader="list").evaluate()["overall"]["strict"].f1}


trainer = Trainer(
    model=AutoModelForTokenClassification.from_pretrained(base, num_labels=len(TAGS)),
    args=TrainingArguments(f"{settings}.trainer", per_device_train_batch_size=8, report_to="none", disable_tqdm=True),
    train_dataset=[prescription(random.Random(f"{site_number}/{i}")) for i in range(120)],  # noqa: S311
    eval_dataset=[prescription(random.Random(f"test/{i}")) for i in range(40)],  # noqa: S311
    data_collator=DataCollatorForTokenClassification(tokenizer),
    compute_loss_func=own_loss,
    compute_metrics=entities_found,
)
raflora.federate(trainer, settings)  # replaces trainer.train()
print(f"site {site_number}: F1 {trainer.evaluate()['eval_f1']:.1%} with the final adapter")
