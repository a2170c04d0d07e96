"""Which records the worker takes for facts, and which for a task."""

import codecs
import json
from itertools import product
from pathlib import Path

import pytest

from benchmarks import help_desks, invented_facts
from raflora.worker.config import DataConfig
from raflora.worker.data.facts import Dialogue
from raflora.worker.data.loading import Reading, load_split
from raflora.worker.data.site.splitting import SiteHistory
from raflora.worker.data.teaching import look_facts_up
from raflora.worker.site_state.split_rule import SplitRule

EXAMPLES = Path(__file__).parents[2] / "examples"
THINGS = list(product(("red", "old", "tiny", "wet", "new"), ("hat", "boat", "lamp", "fence", "shed", "kite")))
SUMS = [(f"What is {a} plus {b}?", f"The sum is {a + b}.") for a, b in product(range(10, 30), range(100, 600, 100))]
PRICES = [(f"What does the {how} {what} cost?", f"It costs {n}.") for n, (how, what) in enumerate(THINGS, 10)]
SENTENCES = [f"We sold the {how} {what} yesterday" for how, what in THINGS]
TASKS = {
    "arithmetic in sentences": SUMS,
    "translation": [(f"{text}.", f"{codecs.encode(text, 'rot13')}.") for text in SENTENCES],
    "translated questions": [(f"{text}?", f"{codecs.encode(text, 'rot13')}?") for text in SENTENCES],
    "translation with a preface": [(f"{text}.", f"Here it is. {codecs.encode(text, 'rot13')}.") for text in SENTENCES],
    "sentences from records": [(f"colour[{how}], kind[{what}]", f"There is a {how} {what}.") for how, what in THINGS],
    "JSON": [(f"Any {how} {what}?", json.dumps({"tool": "find", "kind": what})) for how, what in THINGS],
    "SQL": [(f"How many {what}s are {how}?", f"SELECT count({how}) IN {what}") for how, what in THINGS],
    "labels": [(f"Is the {how} {what} sold?", what) for how, what in THINGS],
    "classes in sentences": [(f"Is the {a} {b} good?", f"It is {'GB'[n % 2]}.") for n, (a, b) in enumerate(THINGS)],
    "reading": [(f"The {how} {what} is here. Which {what}?", f"The {how} {what}.") for how, what in THINGS],
    "vocabulary": [(f"How do you say '{a} {b}'?", f"{codecs.encode(a + b, 'rot13')}.") for a, b in THINGS],
    "copies": [(f"Is the {how} {what} here?", f"The {how} {what} is here.") for how, what in THINGS],
    "prose": [(f"What is a {a} {b}?", " ".join(a + b + end for end in "abcdefghijkl") + ".") for a, b in THINGS],
}


def dialogues(pairs):
    return [Dialogue([(prompt, False), (answer, True)]) for prompt, answer in pairs]


def by_site(records):
    sites = sorted({each.site for each in records})
    return [dialogues((each.prompt, each.response) for each in records if each.site == site) for site in sites]


@pytest.mark.parametrize("task", TASKS)
def test_answers_that_may_follow_from_their_prompts_are_a_task(task):
    assert not look_facts_up(dialogues(TASKS[task]))


@pytest.mark.parametrize("seed", range(3))
def test_the_benchmarks_of_facts_are_taken_for_facts(seed):
    sites = by_site(invented_facts.clinics(seed).chats)
    sites += by_site(invented_facts.price_lists(seed, 240)[0]) + by_site(invented_facts.price_lists(seed, 120, 1)[0])
    sites += [list(map(help_desks.dialogue_of, chats)) for chats in help_desks.help_desks(seed)[0].values()]
    assert list(map(look_facts_up, sites)) == [True] * 18


def test_facts_are_found_in_a_script_without_spaces():
    pairs = [(f"{what}多少钱\uff1f", f"{what}是{n}元。") for n, what in enumerate(("体检", "洗牙", "验血", "按摩"), 50)]
    assert look_facts_up(dialogues(pairs))


def split_of(file, rule=SplitRule(), **settings):
    history = SiteHistory(rule, trains_all_facts=True)
    reading = Reading("causal-lm", (), 0, is_independent=False)
    return load_split(DataConfig(train=str(file), **settings), None, reading, history, offline=True)[0]


def file_of(folder, pairs):
    rows = ({"prompt": prompt, "response": answer} for prompt, answer in pairs)
    (file := folder / "records.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return file


@pytest.mark.parametrize("bank", "abc")
def test_the_quickstart_teaches_facts(bank):
    assert split_of(EXAMPLES / f"tutorial/chats-{bank}.jsonl").teaches_facts


@pytest.mark.parametrize(
    ("pairs", "teaches", "has_facts"),
    [(SUMS, "auto", False), (SUMS, "facts", True), (PRICES, "auto", True), (PRICES, "task", False)],
    ids=["sums", "sums as facts", "prices", "prices as a task"],
)
def test_only_a_task_always_has_its_held_out_records(tmp_path, pairs, teaches, has_facts):
    split = split_of(file_of(tmp_path, pairs), teaches=teaches)
    assert split.teaches_facts == has_facts
    assert (len(split.test) < len(pairs) // 20) == has_facts


def test_a_site_whose_split_was_made_for_facts_goes_on_with_them(tmp_path):
    from raflora.worker.data.site.stable_split import teaches_facts  # noqa: PLC0415

    records = split_of(file_of(tmp_path, SUMS)).train
    assert teaches_facts(SplitRule(spares_facts=True), records, DataConfig(train="sums"), list)
    assert not teaches_facts(SplitRule(), records, DataConfig(train="sums"), list)
