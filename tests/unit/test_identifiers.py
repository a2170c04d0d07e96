"""Finding identifiers in a record, and replacing them with values of the same form."""

import json
import re
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from raflora.worker.config import DataConfig
from raflora.worker.deidentification.columns import Columns
from raflora.worker.deidentification.detection import Search, known_values
from raflora.worker.deidentification.findings import Kind
from raflora.worker.deidentification.labels import Prediction, entity_of, kind_of_label
from raflora.worker.deidentification.phrases import Phrases, key_of
from raflora.worker.deidentification.records import opened, replaced
from raflora.worker.readers.rows import DataError, Row

COLUMNS = Columns(DataConfig(), "", {}, {})
SECRET = bytes(32)
JSON = st.recursive(
    st.none()
    | st.integers(0, 10**12)
    | st.text("aZ9 -\n\\é\u200b\U0001f600")
    | st.sampled_from(["Mr. Abe Lee", "555-0142", 'a@b.org "x"\n']),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(["a", "phone", "dob"]), inner),
    max_leaves=6,
)


def found_in(text, search=Search(), marked=()):
    record = opened(Row("", Path(), {"text": text}), COLUMNS)
    predictions = [Prediction(text.index(word), text.index(word) + len(word), *rest) for word, *rest in marked]
    return record.values(record.findings(search, predictions))


def clean(cells, search=Search(), secret=SECRET):
    record = opened(Row("f, line 1", Path(), cells), COLUMNS)
    return replaced(record, record.findings(search, ()), (), secret, search.locale).cells


def clean_text(text, **options):
    return clean({"text": text}, **options)["text"]


def listing(*names):
    return Phrases(known_values((name, Kind.NAME) for name in names))


def keeping(*values):
    return Phrases({key_of(value): True for value in values})


@pytest.mark.parametrize(
    ("text", "value", "kind"),
    [
        ("my phone:(425) 803 8080.", "(425) 803 8080", Kind.PHONE),
        ("ring +44 (0)20 7946 0958 now", "+44 (0)20 7946 0958", Kind.PHONE),
        ("au 06 12 34 56 78", "06 12 34 56 78", Kind.PHONE),
        ("555-0142 12 times", "555-0142", Kind.PHONE),
        ("电话13812345678", "13812345678", Kind.NUMBER),
        ("file MRN-48213, please", "MRN-48213", Kind.NUMBER),
        ("What is your PIN?\n6227", "6227", Kind.NUMBER),
        ("IBAN DE89 3704 0044 0532 0130 00 please", "DE89 3704 0044 0532 0130 00", Kind.NUMBER),
        ("write to jörg.o'neil+x@klinik.example.de.", "jörg.o'neil+x@klinik.example.de", Kind.EMAIL),
        ("bob\uff20te\u200bst.org", "bob@test.org", Kind.EMAIL),
        ("She was born on 3 March 1951.", "3 March 1951", Kind.DATE),
        ("geb. 24.12.1961", "24.12.1961", Kind.DATE),
        ("at 12 Oak Ave, Apt 4, Springfield, IL 62704.", "12 Oak Ave, Apt 4, Springfield, IL 62704", Kind.ADDRESS),
        ("wohnhaft Hauptstraße 12a, 10115 Berlin, keine", "Hauptstraße 12a, 10115 Berlin", Kind.ADDRESS),
        ("password: hunter22", "hunter22", Kind.LOGIN),
        ("Ask Dr. O'Brien-Quill today", "O'Brien-Quill", Kind.NAME),
        ("We test Kevin next week.", "Kevin", Kind.NAME),
        ("JOHN SMITH called", "JOHN SMITH", Kind.NAME),
    ],
)
def test_the_patterns_find_an_identifier_whole(text, value, kind):
    assert found_in(text) == [(value, kind)]


@pytest.mark.parametrize(
    "text",
    [
        "Take 1000mg or 50000 IU, or 500-1000 mg, at BP 120/80 and 250000/µl.",
        "POLR1C, SLC26A4, pT3N1bM0, rs1801133, c.1521_1523del, E11.9 and COVID-19",
        "$12500, 1 in 100,000, 1.250.000, 2019-2021, 3.14159, 100-50-30-15=5, 10 20 30 40",
        "We are open from 7:30 to 16:00 and 9.00-17.00, and closed on 24 December 2025.",
        "Don't confuse Lou Gehrig's disease and Charcot-Marie-Tooth disease",
    ],
)
def test_doses_genes_amounts_hours_and_eponyms_stay(text):
    assert clean_text(text) == text


def test_a_patients_own_illness_is_no_eponym():
    assert "Quill" not in clean_text("Mr. Quill came. Quill's disease is worse.")
    assert found_in("Maria Lopez's procedure is on Monday.") == [("Maria Lopez", Kind.NAME)]
    assert found_in("Quill's tumor, and Crohn's disease", Search(listing("Quill", "Crohn"))) == [("Quill", Kind.NAME)]


def test_identifiers_with_only_a_space_between_them_are_all_replaced():
    old = ["ann@a.com", "joe@b.org", "555-0142", "555-0177", "6033391", "6058722"]
    new = clean_text(" ".join(old)).split()
    assert len(set(new) - set(old)) == len(old)


def test_overlapping_findings_are_replaced_once_and_eat_no_other_character():
    marked = [("3448.com", "private_url", 1.0), ("card 4151", "account_number", 0.6)]
    assert found_in("A card 4151 3217 6243 3448.com, ok", marked=marked) == [("4151 3217 6243 3448.com", Kind.NUMBER)]


def test_a_number_that_a_classifier_calls_a_person_stays_a_number():
    assert found_in("It is 7731", marked=[("7731", "PER", 0.9)]) == [("7731", Kind.NUMBER)]


def test_a_marked_token_stands_for_its_whole_word_and_for_its_repetitions():
    assert [value for value, _ in found_in("Quillfeld left. Is QUILLFELD back?", marked=[("Quill", "PER", 0.2)])] == [
        "Quillfeld",
        "QUILLFELD",
    ]


@pytest.mark.parametrize("word", ["keine", "Metoprolol", "1000mg"])
def test_a_classifiers_evident_mistake_is_not_replaced(word):
    assert found_in(f"Sie hat {word} genommen", marked=[(word, "private_person", 0.6)]) == []


def test_a_classifier_changes_neither_a_class_name_in_an_answer_nor_a_heading():
    record = opened(Row("", Path(), {"prompt": "airline: zork", "response": '{"intent": "bookflight"}'}), COLUMNS)
    words = re.finditer("airline|zork|bookflight", record.document.content)
    findings = record.findings(Search(), [Prediction(*word.span(), "PER", 1.0) for word in words])
    assert record.values(findings) == [("zork", Kind.NAME)]


@pytest.mark.parametrize(
    ("label", "kind"),
    [
        *[("B-PER", Kind.NAME), ("S-private_person", Kind.NAME), ("I-PATIENT", Kind.NAME), ("LABEL_1", Kind.NAME)],
        *[("B-medical_record_number", Kind.NUMBER), ("I-TELEPHONENUM", Kind.PHONE), ("date_of_birth", Kind.DATE)],
        *[("U-ID", Kind.NUMBER), ("B-ORG", None), ("B-company_name", None), ("B-AGE", None), ("O", None)],
    ],
)
def test_any_classifiers_labels_have_a_meaning(label, kind):
    assert kind_of_label(entity_of(label)) is kind


def test_each_person_keeps_one_name_of_their_own_in_every_spelling():
    text = "Marta Quillfeld|QUILLFELD, Marta|marta.quillfeld@x.org|Osric Vandermoor|Jo\u0308rg|Joerg"
    search = Search(listing("Marta Quillfeld", "Osric Vandermoor", "Jörg"))
    full, turned, mail, other, *spellings = clean_text(text, search=search).split("|")
    first, last = full.split()
    assert (turned, mail) == (f"{last.upper()}, {first}", f"{first}.{last}@example.org".lower())
    assert len({first, last, *other.split(), *spellings} - {*re.findall(r"\w+", text), "Jörg"}) == 5


def test_a_name_that_is_a_common_word_is_replaced_only_as_a_name():
    new = clean_text("Will Long came. Will you wait long?", search=Search(listing("Will Long")))
    assert new.endswith(" came. Will you wait long?")
    assert {"Will", "Long"}.isdisjoint(new.split()[:2])


def test_a_number_keeps_its_form_and_is_the_same_in_every_notation():
    national, international, short = clean_text("030 1234567|+49 30 1234567|Tel. 123-4567").split("|")
    assert re.fullmatch(r"0\d\d \d{7}", national)
    assert national[4:] != "1234567"
    assert (international, short) == (f"+49 {national[1:]}", f"Tel. {national[4:7]}-{national[7:]}")


def test_a_card_number_stays_valid_and_ends_alike():
    card, ending = clean_text("4111 1111 1111 1111|ending in 1111").split("|")
    digits = [int(digit) for digit in card.replace(" ", "")]
    assert (sum(digits[1::2]) + sum(2 * digit - 9 * (digit > 4) for digit in digits[::2])) % 10 == 0
    assert ending == f"ending in {card[-4:]}" != "ending in 1111"


def test_a_persons_dates_move_together():
    old = ["1951-03-03", "24.12.2019", "04/05/2020", "21 April 2020"]
    new = clean_text("born " + "|".join(old)).removeprefix("born ").split("|")
    forms = ["%Y-%m-%d", "%d.%m.%Y", "%m/%d/%Y", "%d %B %Y"]
    (shift,) = {datetime.strptime(a, f) - datetime.strptime(b, f) for a, b, f in zip(new, old, forms, strict=True)}
    assert 30 <= abs(shift.days) <= 365


def test_another_record_or_another_secret_gives_another_replacement():
    texts = [clean_text("Call 555-0142"), clean_text("Ring 555-0142"), clean_text("Call 555-0142", secret=b"other")]
    assert len({text[-8:] for text in texts}) == 3
    assert clean_text("CALL  555-0142")[-8:] == texts[0][-8:]


def test_a_kept_value_stays_in_any_notation_but_protects_no_patient():
    search = Search(kept=keeping("555-0100", "Parkinson"))
    new = clean_text("Call (212) 555 0100. Dr. Parkinson saw Mr. Abe Parkinson.", search=search)
    assert new.startswith("Call (212) 555 0100. Dr. Parkinson saw Mr. ")
    assert new.count("Parkinson") == 1


def test_a_tool_call_keeps_its_structure_and_its_arguments_follow_the_prompt():
    arguments = json.dumps({"patient_name": "Zoë Quill", "phone": 5550142, "days": 365}, separators=(",", ":"))
    call = {"id": "call_8f3k29x71", "type": "function", "function": {"name": "find_12345", "arguments": arguments}}
    turns = [
        {"role": "user", "content": "Find zoë quill, 555-0142"},
        {"role": "assistant", "reasoning_content": "Quill it is.", "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "call_8f3k29x71", "content": '{"Zoë Quill": "ok"}'},
    ]
    asked, answer, result = clean({"messages": turns})["messages"]
    written = answer["tool_calls"][0]["function"]["arguments"]
    name, phone, days = json.loads(written).values()
    assert "Quill" not in name
    assert asked["content"] == f"Find {name.lower()}, {phone // 10000}-{phone % 10000}"
    assert (days, answer["reasoning_content"]) == (365, f"{name.split()[1]} it is.")
    assert answer["tool_calls"] == [call | {"function": {"name": "find_12345", "arguments": written}}]
    assert written.startswith('{"patient_name":"')
    assert result == turns[2] | {"content": f'{{"{name}": "ok"}}'}


@pytest.mark.parametrize(
    "cell",
    [
        "[1] # Ask Maria Lopez",
        '{"who": "Maria Lopez", "who": "nobody"}',
        '[{"Maria Lopez", "nurse"}]',
        "{5550142333: 'busy'}",
        {"name": "Maria Lopez", "function": "nurse"},
        {"dob": date(1951, 3, 3)},
        {"phone": Decimal(5550142333)},
    ],
    ids=repr,
)
def test_no_part_of_a_structured_cell_escapes_the_search(cell):
    identifier = re.compile("Maria Lopez|5550142333|1951-03-03")
    assert identifier.search(json.dumps(cell, default=str))
    assert not identifier.search(json.dumps(clean_text(cell), default=str))


def test_json_inside_prose_stays_valid():
    new = clean_text('Here: {"note": "hi\\nMaria M\\u00fcller", "n": 5550142}')
    assert re.fullmatch(r"hi\n\w+ \w+", json.loads(new.removeprefix("Here: "))["note"])
    assert not re.search('Maria|ller"|5550142', new)


def test_entity_spans_and_tags_move_with_the_text():
    text = "Mr. Bartholomew bart@featherstone.org takes aspirin"
    new = clean({"text": text, "spans": [[4, 37, "PER"], [44, 51, "DRUG"]]})
    assert [new["text"][start:end] for start, end, _ in new["spans"]] == [new["text"][4:-14], "aspirin"]
    assert len(new["text"]) != len(text)
    tokens = clean({"tokens": text.split()})["tokens"]
    assert [old == new for old, new in zip(text.split(), tokens, strict=True)] == [True, False, False, True, True]


def test_the_start_of_an_answer_moves_with_its_context():
    answers = {"text": ["gout"], "answer_start": [26]}
    new = clean({"context": "bart@featherstone.org has gout", "answers": answers})
    assert new["answers"] == {"text": ["gout"], "answer_start": [new["context"].index("gout")]} != answers


def test_offsets_that_cannot_be_moved_are_refused():
    with pytest.raises(DataError, match="line 1: column 'found' holds character offsets"):
        clean({"sentence": "Mr. Lee", "found": '[{"start": 4, "end": 7, "label": "PER"}]'})


@pytest.mark.search
@seed(0)
@settings(max_examples=60, deadline=None, database=None)
@given(JSON, st.booleans())
def test_any_json_keeps_its_shape(value, is_ascii):
    def shape(each):
        if isinstance(each, dict):
            return {key: shape(inner) for key, inner in each.items()}
        return list(map(shape, each)) if isinstance(each, list) else type(each)

    assert shape(json.loads(clean_text(json.dumps([value], ensure_ascii=is_ascii)))) == shape([value])


@pytest.mark.search
@seed(0)
@settings(max_examples=150, deadline=None, database=None)
@given(st.lists(st.sampled_from([*"0159 -./@(+,'ß李й٣\n", "Mr. ", "Anna ", "born ", "May ", "1980", " Street", "ID"])))
def test_a_replacement_changes_only_letters_and_digits(pieces):
    text = "".join(pieces)
    assert re.sub(r"\w+", "w", clean_text(text)) == re.sub(r"\w+", "w", text)


@pytest.mark.parametrize(
    ("text", "value", "label"),
    [
        ("The Okonkwo family has HIV.", "Okonkwo", "private_person"),
        ("Cancer was found in Okonkwo.", "Okonkwo", "private_person"),
        ("Cancer was found in Clare Hall.", "Clare Hall", "private_person"),
        ("The door code is 482133.", "482133", "secret"),
        ("Citizen code RSSMRA85T10A562S", "RSSMRA85T10A562S", "account_number"),
    ],
)
def test_the_word_before_a_value_does_not_overrule_a_sure_classifier(text, value, label):
    assert [found for found, _ in found_in(text, marked=[(value, label, 0.999)])] == [value]
