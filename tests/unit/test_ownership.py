"""Which values stay as the organization's, and which are replaced, as the worker and `raflora deidentify` decide it."""

import re
from datetime import date
from pathlib import Path

import pytest

from raflora.worker.config import DataConfig
from raflora.worker.deidentification.detection import Search, known_values
from raflora.worker.deidentification.findings import Kind
from raflora.worker.deidentification.phrases import Phrases
from raflora.worker.deidentification.sealed_files import SealedFiles
from raflora.worker.deidentification.site_search import SiteSearch
from raflora.worker.deidentification.tally import UNCLEAR
from raflora.worker.readers.rows import Row

CUSTOMERS = ["Maria Quillfeld", "Daniel Thornquay", "Susan Okenridge", "Peter Ulverbeck", "Laura Dalloby"]
TOPICS = ["a lost key", "a refund", "a broken lamp", "a late parcel", "a wrong size", "a gift card"]


def chat(*turns, **more):
    messages = [{"role": ("user", "assistant")[n % 2], "content": text} for n, text in enumerate(turns)]
    return {"messages": messages, **more}


def told(answer, names=CUSTOMERS[:3]):
    return [
        chat(f"My name is {name}. I ask about {topic}.", answer) for name, topic in zip(names, TOPICS, strict=False)
    ]


def trained(records, *, search=Search(), is_independent=False, **settings):
    """Return each record's text as it is trained, and the unclear values."""
    site = SiteSearch(
        DataConfig(**settings), "causal-lm", search, bytes(32), SealedFiles({}, ()), None, None, is_independent
    )
    rows = [Row(f"chats.jsonl, line {n}", Path(), record) for n, record in enumerate(records, start=1)]
    with site.run(rows) as found:
        texts = [str(found.changed.get(n, row).values) for n, row in enumerate(rows)]
        return texts, [each.value for each in found.tally.listed(UNCLEAR)]


def count_kept(value, records, **options):
    return sum(value in text for text in trained(records, **options)[0])


@pytest.mark.parametrize(
    ("answer", "value"),
    [
        ("Please call us on 020 7946 0123.", "020 7946 0123"),
        ("Write to returns@lampshop.example.", "returns@lampshop.example"),
        ("Our shop is at 14 Walnut Street.", "14 Walnut Street"),
        ("The sale ends on 3 March 2031.", "3 March 2031"),
        ("Pay to DE89 3704 0044 0532 0130 00.", "DE89 3704 0044 0532 0130 00"),
        ("Dr. Fennimark sees new patients.", "Fennimark"),
        ("Hello, this is Jennifer. One moment.", "Jennifer"),
    ],
)
def test_what_is_said_to_three_persons_stays_and_to_two_is_unclear(answer, value):
    texts, unclear = trained(told(answer))
    assert all(value in text for text in texts)
    assert not any(name.split()[1] in text for name in CUSTOMERS for text in texts)
    assert unclear == []
    texts, unclear = trained(told(answer, CUSTOMERS[:2]))
    assert not any(value in text for text in texts)
    assert unclear == [value]


def test_questions_without_a_name_are_different_persons_but_their_copies_are_not():
    asked = [chat(f"Who helps with {topic}?", "Call 020 7946 0123.") for topic in TOPICS[:3]]
    assert count_kept("020 7946 0123", asked) == 3
    assert count_kept("020 7946 0123", asked[:1] * 12) == 0


@pytest.mark.parametrize(
    "records",
    [
        [chat(f"Has Maria Quillfeld asked about {topic} {n}?", "Call 555-0142.") for n in "ab" for topic in TOPICS],
        [chat(f"Who asked about {topic}?", "Maria Quillfeld, on 555-0142.") for topic in TOPICS],
        [chat(f"Has Vandermoor asked about {topic}?", "Call 555-0142.") for topic in TOPICS],
        [chat(f"Any news on {topic}?", "Her number is 555-0142.") for topic in TOPICS],
        [chat(f"Any news on {topic}?", "Your number is 555-0142.") for topic in TOPICS],
        [{"text": f"Mrs. Quillfeld saw Dr. {name.split()[1]}. Phone 555-0142."} for name in CUSTOMERS[1:]],
        told("We ring 555-0142 tonight.", ["Maria Quillfeld", "Daniel Quillfeld", "Susan Quillfeld"]),
        [chat(f"My name is {name}. Whose is 555-0142?", "555-0142 is in bed two.") for name in CUSTOMERS],
        [*told("Call 555-0142.", CUSTOMERS[:1] * 6), chat("Which?", "555-0142"), chat("Again?", "555-0142")],
    ],
    ids=["asked", "answered", "unknown name", "hers", "yours", "notes", "family", "given", "mostly named"],
)
def test_one_persons_number_is_replaced_in_however_many_records(records):
    assert count_kept("555-0142", records) == 0


def answered(answer):
    return [chat(f"What about {topic}?", answer) for topic in TOPICS]


def with_system(text, records):
    return [{"messages": [{"role": "system", "content": text}, *record["messages"]]} for record in records]


@pytest.mark.parametrize(
    "records",
    [
        [{"text": f"Phone 555-0142. Seen for {topic}."} for topic in TOPICS],
        with_system("Customer on the line, phone 555-0142.", answered("One moment.")),
        answered("Your phone number on file is 555-0142."),
        answered("We will ring you on 555-0142."),
        [chat(f"Who is in bed {n}?", "This is Maria Quillfeld, 555-0142.") for n in range(4)],
        answered("Ring 555-0142. Take care, Maria Quillfeld"),
        [chat(f"My name is {name}. Who is in bed 4?", "Dr. Robert Windlow, 555-0142.") for name in CUSTOMERS],
        [chat(f"Phone of {whom}?", "555-0142") for whom in ("Maria", "Mrs. Quillfeld", "MRN 48213377")],
        [chat(asked, "555-0142") for asked in ("phone of quillfeld?", "how to reach quillfeld", "quillfeld's number")],
    ],
    ids=[
        "notes",
        "profile",
        "on file",
        "ring you",
        "this is",
        "farewell",
        "a doctor's bed",
        "three ways",
        "lower case",
    ],
)
def test_a_number_is_not_public_because_nobody_is_named_or_somebody_else_asks(records):
    assert count_kept("555-0142", records) == 0


def test_a_number_in_nearly_all_system_messages_is_the_organizations():
    records = [chat(f"What about {one} and {other}?", "One moment.") for one in TOPICS for other in TOPICS]
    assert count_kept("020 7946 0123", with_system("Our hotline is 020 7946 0123.", records)) == len(records)


def test_an_id_makes_records_one_person_and_a_conversations_id_makes_nobody_another():
    records = [chat(f"Any news on {topic}?", "Call 555-0142.", patient_id="P7") for topic in TOPICS]
    assert count_kept("555-0142", records, group_column="patient_id") == 0
    records = [chat(f"Hi, about {topic}", "Hello, Maria Quillfeld.", chat_id=n) for n, topic in enumerate(TOPICS)]
    assert count_kept("Quillfeld", records, group_column="chat_id") == 0


@pytest.mark.parametrize(("answer", "name"), [("Ask Dr. Fennimark.", "Fennimark"), ("Try Maria Plus.", "Maria Plus")])
def test_a_doctors_or_a_products_name_stays_in_answers_to_unnamed_persons(answer, name):
    assert count_kept(name, answered(answer)) == len(TOPICS)
    assert count_kept("Maria Stone", answered("Ask Maria Stone.")) == 0


def test_a_patient_who_is_named_to_several_nurses_is_still_a_person():
    assert count_kept("Windlow", told("That is Robert Windlow.", CUSTOMERS)) == 0


def test_a_day_on_which_several_persons_came_by_chance_is_theirs():
    def visit(number, day):
        return chat(f"My name is Maria Quill{'abcdefghijkl'[number]}t. When was it?", f"You came on {day} May 2030.")

    sale = told("The sale ends on 3 March 2031.")
    texts, _ = trained([*sale, *(visit(number, day) for number, day in enumerate([9, 9, 9, *range(11, 20)]))])
    assert sum("3 March 2031" in text for text in texts) == 3
    assert not any(" 9 May 2030" in text for text in texts[3:6])


def test_a_customer_with_an_agents_name_is_replaced():
    namesake = chat("My name is Jennifer Windlow.", "Thanks Jennifer.")
    texts, _ = trained([*told("Hello, this is Jennifer. One moment."), namesake])
    assert ["Jennifer" in text for text in texts] == [True, True, True, False]


def test_a_listed_value_is_replaced_however_many_are_told():
    listed = Search(listed=Phrases(known_values([("555-0142", Kind.PHONE)])))
    assert count_kept("555-0142", told("Call 555-0142."), search=listed) == 0


def test_a_full_name_that_one_record_reveals_is_replaced_in_the_others():
    records = [chat("Is Mr. Osric Vandermoor in?", "No."), chat("And osric vandermoor?", "Yes.")]
    assert not any("vandermoor" in text.lower() for text in trained(records)[0])


def test_the_files_order_of_day_and_month_decides_an_ambiguous_date():
    clear = chat("Mrs. Quillfeld came on 25/04/2021.", "Yes.")
    unclear = chat("Mr. Windlow stayed from 03/04/2021 to 04/04/2021.", "Yes.")
    _, text = trained([clear, unclear])[0]
    first, second = re.findall(r"\d+/\d+/\d+", text)
    assert (_day_first(second) - _day_first(first)).days == 1


def _day_first(text):
    day, month, year = map(int, text.split("/"))
    return date(year, month, day)


def test_under_a_budget_no_record_depends_on_another_persons():
    records = [
        *told("Please call us on 020 7946 0123."),
        chat("Is Mr. Osric Vandermoor in?", "He came on 25/04/2021."),
        chat("And osric vandermoor?", "Mrs. Windlow came on 03/04/2021."),
    ]
    together, unclear = trained(records, is_independent=True)
    assert together == [trained([record], is_independent=True)[0][0] for record in records]
    assert "020 7946 0123" in unclear
    assert together != trained(records)[0]


def test_an_unread_column_names_a_person_by_its_heading_and_other_columns_stay():
    record = {"prompt": "Is zork brumm in?", "response": "No.", "patient_name": "Zork Brumm", "ticket": "48213377"}
    (text,), _ = trained([record])
    assert ("brumm" in text.lower(), "48213377" in text) == (False, True)
