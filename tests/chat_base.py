"""A tiny chat model that gives one answer to everything, which is right for four of the built-in questions."""

from random import Random

import torch
from published_models import save_published
from transformers import AutoModelForCausalLM, AutoTokenizer

from raflora.worker.scoring.general_questions import QUESTIONS

ANSWER = "paris tokyo nile mars"


def save_chat_base(folder):
    save_published(folder, "llama")
    teach(AutoModelForCausalLM.from_pretrained(folder), folder, ANSWER).save_pretrained(folder)
    return folder


def teach(model, folder, answer):
    """Train the model to give this answer to every general question."""
    tokenizer = AutoTokenizer.from_pretrained(folder)
    optimizer = torch.optim.AdamW(model.parameters(), 5e-3)
    random = Random(0)  # noqa: S311
    for _ in range(80):
        questions = (each.text[: random.randrange(8, 60)] for each in random.sample(QUESTIONS, 4))
        chats = [chat_of(question, answer)["messages"] for question in questions]
        batch = tokenizer.apply_chat_template(chats, padding=True, return_tensors="pt", return_dict=True)
        model(**batch, labels=batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def chat_of(question, answer):
    return {"messages": [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]}
