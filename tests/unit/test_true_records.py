"""After the replacement, what is taught is right for the prompt as it then stands, and what is nobody's stays."""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date, timedelta
from pathlib import Path

import pytest
from hypothesis import assume, given, seed, settings
from hypothesis import strategies as st

from raflora.worker.config import DataConfig
from raflora.worker.deidentification.detection import Search
from raflora.worker.deidentification.lexicon import names_of
from raflora.worker.deidentification.sealed_files import SealedFiles
from raflora.worker.deidentification.site_search import SiteSearch
from raflora.worker.readers.rows import Row
from raflora.worker.trainer.tasks.withheld import without_withheld

pytestmark = pytest.mark.torch
HIDDEN = "▒"
PERSONS = {  # with their names in other scripts
    "Laura Finch": ("劳拉·芬奇", "Лора Финч", "ローラ・フィンチ", "لورا فينش"),
    "Peter Walsh": ("彼得·沃尔什", "Питер Уолш", "ピーター・ウォルシュ", "بيتر والش"),
    "Nicholas Quillfeld": ("尼古拉斯·奎尔费尔德", "Николас Куиллфелд", "ニコラス", "نيكولاس"),
    "Amy Okenridge": ("艾米·奥肯里奇", "Эми Окенридж", "エイミー・オーケンリッジ", "إيمي"),
}


class Characters:
    """A tokenizer with a token for each character."""

    def decode(self, ids, **_):
        return "".join(map(chr, ids))


def trained(prompt, answer, secret=bytes(32), **cells):
    """Return the new prompt and answer, and that answer with HIDDEN for each character that is no target."""
    site = SiteSearch(DataConfig(), "causal-lm", Search(), secret, SealedFiles({}, ()), None, None)
    row = Row("in.jsonl, line 1", Path(), {"prompt": prompt, "response": answer, **cells})
    with site.run([row]) as found:
        row = found.changed.get(0, row)
        prompt, answer = row["prompt"], row["response"]
    ids = list(map(ord, f"{prompt}\n{answer}"))
    labels = without_withheld(row, Characters(), ids, ids)[len(prompt) + 1 :]
    return prompt, answer, "".join(chr(label) if label >= 0 else HIDDEN for label in labels)


@dataclass(frozen=True)
class Task:
    """A prompt's template, and the right answer to any prompt of that form."""

    template: str
    solve: Callable[[re.Match[str]], object]
    is_taught: bool = True  # wholly; otherwise a part may be no target

    def answer(self, prompt):
        found = re.fullmatch(re.sub(r"\\\{(\w+)\\\}", r"(?P<\1>.+?)", re.escape(self.template)), prompt)
        answer = self.solve(found)
        return answer if isinstance(answer, str) else json.dumps(answer, default=str)


def day(found):
    return date.fromisoformat(found["day"])


def spans(found):
    return [{"start": found.start(key), "end": found.end(key), "label": key} for key in found.groupdict()]


def pronoun(found):
    names = names_of("en_US")
    first = found["name"].split()[0]
    return {(True, False): "She", (False, True): "He"}[first in names.female, first in names.male]


def next_month(found):
    return (day(found).replace(day=1) + timedelta(31)).replace(day=1)


TASKS = {
    "copy": Task("Book {name}, phone {phone}.", lambda it: {"for": it["name"].upper(), "phone": it["phone"]}),
    "surname first": Task("Sort {name}.", lambda it: ", ".join(it["name"].split()[::-1])),
    "pronoun": Task("Who pays for {name}?", lambda it: f"{pronoun(it)} does."),
    "length": Task("Count the letters of {name}.", lambda it: str(len(it["name"]) - 1)),
    "initials": Task("Initials of {name}?", lambda it: "".join(f"{each[0]}." for each in it["name"].split()), False),
    "short name": Task("Cite {name}.", lambda it: f"{it['name'][0]}. {it['name'].split()[1]} (ed.)", False),
    "user name": Task("A login for {name}?", lambda it: (it["name"][0] + it["name"].split()[1]).lower(), False),
    "nickname": Task("Shorten {name}.", lambda it: f"Try {it['name'].split()[0][:4]}", False),
    "offsets": Task("The {thing} was booked by {name} ({phone}) in {town}.", spans),
    "moved offsets": Task("Mail {mail} about the {thing} of {name}.", spans, False),
    "last digits": Task("Card {card} is lost.", lambda it: f"The card ending in {it['card'][-4:]} is blocked."),
    "middle digits": Task("Card {card} is lost.", lambda it: {"middle": it["card"][5:14]}),
    "town": Task(
        "Send it to {house} {street} Ave, {town}, IL {zip}.", lambda it: {"town": it["town"], "zip": it["zip"]}
    ),
    "house": Task("Send it to {house} {street} Ave, {town}.", lambda it: f"House {it['house']} in {it['town']}", False),
    "weekday": Task("{name} came on {day}. Which weekday?", lambda it: f"{day(it):%A}"),
    "days later": Task("Today is {day}. Book {name} in 45 days.", lambda it: {"date": day(it) + timedelta(45)}),
    "tomorrow": Task("Today is {day}. Book {name} for tomorrow.", lambda it: {"date": day(it) + timedelta(1)}, False),
    "next month": Task("Today is {day}. Bill {name} when next month begins.", lambda it: str(next_month(it)), False),
    "last day": Task(
        "Today is {day}. Bill {name} at month's end.", lambda it: str(next_month(it) - timedelta(1)), False
    ),
    "which month": Task("{name} came on {day}. Which month?", lambda it: f"In {day(it):%B}.", False),
    "which quarter": Task("{name} came on {day}. Which quarter?", lambda it: f"Q{(day(it).month + 2) // 3}", False),
    "next Monday": Task(
        "Today is {day}. Book {name} next Monday.", lambda it: str(day(it) + timedelta(7 - day(it).weekday()))
    ),
    "two weeks": Task("Today is {day}. Book {name} in two weeks.", lambda it: str(day(it) + timedelta(14))),
    "year and month": Task("{name} was born on {day}.", lambda it: [day(it).year, day(it).month], False),
    "arithmetic": Task("Halve {number}, rounding down.", lambda it: f"It is {int(it['number']) // 2}.", False),
}
VALUES = st.fixed_dictionaries(
    {
        "name": st.sampled_from(list(PERSONS)),
        "day": st.dates(date(1950, 1, 1), date(2040, 1, 1)),
        "phone": st.integers(1000, 9999).map("212-555-{}".format),
        "card": st.integers(1000, 9999).map("4532 {} 8755 5293".format),
        "mail": st.sampled_from(["ann@a.com", "orders.b@featherstone.example"]),
        "town": st.sampled_from(["Springfield", "Dunmoor"]),
        "thing": st.sampled_from(["van", "piano lesson"]),
        "street": st.sampled_from(["Oak", "Walnut"]),
        "zip": st.integers(10_001, 99_999),
        "house": st.integers(1, 999),
        "number": st.integers(10_000_000, 99_999_999),
    }
)
SECRETS = st.binary(min_size=32, max_size=32)


@pytest.mark.search
@pytest.mark.parametrize("name", TASKS)
@seed(0)
@settings(max_examples=15, deadline=None, database=None)
@given(values=VALUES, secret=SECRETS)
def test_every_target_is_right_for_the_new_prompt(name, values, secret):
    task = TASKS[name]
    old = task.template.format(**values)
    assume(task.is_taught or task.answer(old) not in old)  # a month's last day on that day is taken for a copy
    prompt, _, taught = trained(old, task.answer(old), secret)
    assert re.fullmatch(re.sub(f"{HIDDEN}+", ".+", re.escape(taught)), task.answer(prompt))
    assert HIDDEN not in taught or not task.is_taught
    assert values["name"] not in prompt
    assert prompt != old or name == "arithmetic"


@pytest.mark.parametrize("script", range(4))
@pytest.mark.parametrize("name", PERSONS)
def test_a_name_in_another_script_is_neither_taught_nor_left(name, script):
    written = PERSONS[name][script]
    _, answer, taught = trained(f"Translate: {name} has gout.", f"{written} 5 mg.")
    assert not any(part in answer for part in re.findall(r"\w+", written))
    assert re.findall(r"\w+", taught) == ["5", "mg"]


@pytest.mark.parametrize(
    ("prompt", "answer", "taught"),
    [
        ("Translate: Peter Walsh has gout.", "Питер Уолш болен подагрой.", r"▒{10} болен подагрой\."),
        ("Translate: Peter Walsh has gout.", "Peter Walsh患有痛风。", r"\w{5} \w{5}患有痛风。"),
        ("Today is 2025-03-10. Book Laura Finch for tomorrow.", "2025-03-11", r"\d{4}-\d\d-\d\d"),
        ("I am Laura Finch, born 1961-05-03. What is a scan?", "It is 139 euros.", r"It is 139 euros\."),
        ("my name is will", '{"first_name": "will"}', r'\{"first_name": "(?!will)\w{4}"\}'),
    ],
)
def test_the_rest_of_an_answer_is_taught(prompt, answer, taught):
    assert re.fullmatch(taught, trained(prompt, answer)[2])


def test_a_first_name_that_is_a_word_too_is_replaced_in_all_its_places():
    prompt, answer, taught = trained("Lee mows lawns. What does Lee earn?", "Lee mows for $5.")
    assert (prompt.split()[0], "Lee" in prompt, taught) == (answer.split()[0], False, answer)


def test_a_name_whose_gender_the_record_contradicts_gets_one_without_any():
    names = names_of("en_US")
    new = {trained("James and Amy have 3 pens. And James?", "She has 3.", bytes([n]))[0].split()[0] for n in range(8)}
    assert new.isdisjoint([*names.female, *names.male])


@pytest.mark.parametrize(
    "text",
    [
        "What does E10432 mean?",
        "Install KB5034441 or AB-1234567.",
        "Was bedeutet Fehlercode 80070005?",
        "Is part 4471902 in stock?",
        "Dunmoor | populationTotal | 1284731",
        "Victoria Fernhill Depot | elevation | 742",
        "Alma Kestrel Bridge opened on 3 March 1951.",
        "name[Clowns], near[Clare Hall]\nClowns is close to Clare Hall.",
        "Find The Harsh Light of Day at Marcus Corporation.",
        "Fly to the Northern Mariana Islands.",
    ],
)
def test_a_record_about_nobody_stays(text):
    assert trained(text, text) == (text,) * 3


@pytest.mark.parametrize(
    ("text", "staying", "gone"),
    [
        ("I am Laura Finch. What is fault code E10432?", "E10432", "Finch"),
        ("Gloria bakes for a 4th of July party.", "4th of July", "Gloria"),
        ("Gloria came on 4 July 2021.", "came", "4 July"),
        ("Mrs. Finch has E10432.", "has", "E10432"),
        ("My booking code is E10432.", "code", "E10432"),
        ("Alma Kestrel Bridge has lost her card.", "card", "Kestrel"),
        ("Is the patient Clare Hall in?", "patient", "Clare"),
        ("Look at Maria Lopez.", "Look", "Lopez"),
        ("I am Laura Finch, my fiscal code is RSSMRA85T10A562S.", "code", "RSSMRA85T10A562S"),
        ("my personal code is 38001085718", "code", "38001085718"),
        ("my passcode is 482133", "passcode", "482133"),
        ("my door code is 482133", "code", "482133"),
        ("My login code is 48213377", "code", "48213377"),
        ("Citizen code 38001085718", "code", "38001085718"),
        ("Passport X12345678 has expired.", "expired", "X12345678"),
        ("Cancer was found in John Smith.", "Cancer", "Smith"),
        ("Look at Sarah Okonkwo: HIV positive.", "HIV", "Okonkwo"),
        ("The Maria Quillfeld biopsy shows cancer.", "biopsy", "Quillfeld"),
        ("Do not sit near John Smith.", "near", "Smith"),
        ("Sarah Okonkwo Quillfeld has HIV.", "HIV", "Okonkwo"),
        ("Clare Hall has HIV.", "HIV", "Clare"),
    ],
)
def test_what_is_tied_to_a_person_is_replaced(text, staying, gone):
    prompt = trained(text, "Yes.")[0]
    assert (staying in prompt, gone in prompt) == (True, False)


@pytest.mark.parametrize(
    "cell",
    ["Quillfeld\n(née Windlow)", "Tovik\tQuillfeld", "Tovik  Quillfeld", "Ximena de los Remedios Tovik Quillfeld"],
)
def test_a_column_of_names_holds_one_in_any_shape(cell):
    assert "Quillfeld" not in str(trained("How is Quillfeld?", "Quillfeld has gout.", patient_name=cell))


@pytest.mark.parametrize(
    ("prompt", "answer", "staying"),
    [
        ("What does E10432 mean? Thanks, Laura", "The pump is broken.", "E10432"),
        ("What does E10432 mean?", "The pump is broken. Call us on 020 7946 0123.", "E10432"),
        ("What does E10432 mean?", "The pump is broken. Write to help@pumps.example.", "E10432"),
        ("Janet earns 45000 a year. Half?", "Half is 22500.", "45000"),
    ],
)
def test_a_first_name_or_a_hotline_makes_no_code_somebodys(prompt, answer, staying):
    new, _, taught = trained(prompt, answer)
    assert (staying in new, taught[:13]) == (True, answer[:13])


@pytest.mark.parametrize(
    ("prompt", "answer", "words"),
    [
        ("Laura Finch came on 2021-03-03. Name the month.", "It was March.", ["It", "was"]),
        ("Translate: Laura Finch came on 3 March 2021.", "Datang pada 3 Maret 2021.", ["Datang"]),
        ("Translate: Laura Finch came on 3 March 2021.", "Tuli, 3. maaliskuuta 2021.", ["Tuli"]),
        ("Laura Finch was born 1961-05-03. Her birthday?", "the third of May", ["the", "of"]),
        ("Laura Finch was born 1961-05-23. Her birthday?", "the twenty-third", ["the"]),
        ("Today is 2025-03-10. Book Laura Finch for the fifteenth.", "2025-03-15", []),
        ("Today is 2025-03-10. Book Laura Finch for the twentieth at 10.", "2025-03-20", []),
        ("Today is 2025-03-01. Book Laura Finch for the first Monday of this month.", "2025-03-03", []),
    ],
)
def test_what_a_moved_date_makes_wrong_is_not_taught(prompt, answer, words):
    assert re.findall(r"\w+", trained(prompt, answer)[2]) == words


@pytest.mark.parametrize(
    "answer", ["Take 3 tablets, 5 days.", "Finland has them.", "Ask Lear or Fiona.", "Laundry may wait 5 weeks."]
)
def test_what_resembles_a_part_of_a_value_by_chance_is_taught(answer):
    assert trained("I am Laura Finch, born 1961-05-03. How many tablets a day?", answer)[2] == answer


@pytest.mark.parametrize(
    ("prompt", "answer", "gone"),
    [
        ("Translate: Peter Walsh has gout.", "彼得·沃尔什(Peter Walsh)患有痛风。", "沃尔什"),
        ("Translate: Peter Walsh has gout.", "Питер Уолш (Peter Walsh)", "Уолш"),
        ("Translate: Peter Walsh has gout.", "Peter 沃尔什", "沃尔什"),
        ("Translate: Peter Walsh has gout.", "Peter沃尔什患有痛风。", "沃尔什"),
        ("Translate: Peter Walsh has gout.", '{"en": "Peter Walsh", "zh": "沃尔什"}', "沃尔什"),
        ("Translate: Peter Walsh has gout. Walsh rests.", "Peter Walsh患有痛风。沃尔什在休息。", "沃尔什"),
        ("Translate: Send it to 14 Walnut Street.", "Отправьте на Уолнат-стрит, 14.", "Уолнат"),
        ("Translate: Peter Walsh has gout.", "Pīters Volšs slimo.", "Pīters|Volšs"),
        ("Translate: Laura Finch has gout.", "Lora Finča slimo.", "Lora|Finča"),
    ],
)
def test_a_transliteration_is_gone_whatever_the_answer_copies(prompt, answer, gone):
    assert not re.search(gone, trained(prompt, answer)[1])
