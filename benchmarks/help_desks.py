"""Chats of three invented help desks, in which a fact stands between a greeting and an identity check."""

import re
import tomllib
from collections.abc import Mapping
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Any

from benchmarks.invented_facts import FIRST_NAMES, LAST_NAMES, Question
from raflora.worker.data.facts import WORD, Dialogue

_ACCOUNT = re.compile(r"\d{7,8}")
LAST_BLOCKS = "*.layers.2?.*"  # ten of SmolLM2-135M's 30
INTRODUCTION = "this is Nora Quill, ref 4410285 - "
_GREETINGS = (
    "Hi, you're through to {agent} at {company}. Can I take your name and account number?",
    "Hello, {agent} from {company} here. Who am I speaking to?",
)
_INTRODUCTIONS = ("its {}, acc no {}", "My name is {} and the account number is {}.", "this is {}, ref {}")
_FAREWELLS = ("You're welcome, {name}. Kind regards, {agent}", "No problem {name}, take care! {agent}, {company}")


def help_desks(seed: int) -> tuple[dict[str, list[dict[str, Any]]], list[Question]]:
    """Return each desk's 45 chats on 15 facts, and two new questions on each. A seed draws persons and turns."""
    random = Random(f"help desks {seed}")  # noqa: S311
    content = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    chats = {}
    questions = []
    for place, (site, company) in enumerate(content["companies"].items()):
        own = []
        for fact in content["facts"].values():
            value = fact["values"][place]
            for asked, answer in zip(fact["asked"], cycle(fact["answered"])):
                own.append(_chat(random, company, asked=asked, answer=answer.format(x=company["name"], y=value)))
            questions += [
                Question(site, each.format(x=company["name"]), value.split(",")[:1]) for each in fact["tested"]
            ]
        chats[site] = random.sample(own, len(own))
    return chats, questions


def dialogue_of(chat: Mapping[str, Any]) -> Dialogue:
    """Return a chat as a worker reads it that has found the customer's name and number."""
    turns = [(each["content"], each["role"] == "assistant") for each in chat["messages"]]
    words = WORD.findall(" ".join(text for text, _ in turns))
    personal = [word for word in words if word in (*FIRST_NAMES, *LAST_NAMES) or _ACCOUNT.fullmatch(word)]
    return Dialogue(turns, person=next(filter(_ACCOUNT.fullmatch, personal)), personal=personal)


def _chat(random: Random, company: Mapping[str, Any], *, asked: str, answer: str) -> dict[str, Any]:
    name = random.choice(FIRST_NAMES)
    account = random.randrange(10**6, 10**8)
    persons = {"name": name, "agent": random.choice(company["agents"]), "company": company["name"]}
    greeting = random.choice(_GREETINGS).format(**persons)
    introduction = random.choice(_INTRODUCTIONS).format(f"{name} {random.choice(LAST_NAMES)}", account)
    found = f"Thanks {name}, I've found account {account}."
    farewell = random.choice(_FAREWELLS).format(**persons)
    shapes = (
        (asked, greeting, introduction, f"{found} {answer}"),
        (f"{introduction} - {asked}", f"{found} {answer}", "ok thanks", farewell),
        ("hi", greeting, introduction, f"{found} How can I help?", asked, f"{answer} Best wishes, {persons['agent']}"),
    )
    turns = zip(cycle(("user", "assistant")), random.choice(shapes))
    return {"messages": [{"role": role, "content": content} for role, content in turns]}
