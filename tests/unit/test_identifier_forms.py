"""Identifiers in any markup, notation and spelling, and the words and numbers that only look like them."""

import json
import re
from datetime import datetime
from pathlib import Path
from urllib.parse import quote

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from raflora.common.errors import ConfigError
from raflora.worker.config import DataConfig
from raflora.worker.deidentification import names
from raflora.worker.deidentification.columns import Columns, columns_in
from raflora.worker.deidentification.dates import day_first_in
from raflora.worker.deidentification.detection import Search, known_values
from raflora.worker.deidentification.findings import Edit, Finding, Kind, edited
from raflora.worker.deidentification.labels import Prediction
from raflora.worker.deidentification.lexicon import check_locale, names_of
from raflora.worker.deidentification.normalization import normalized
from raflora.worker.deidentification.phrases import Phrases
from raflora.worker.deidentification.records import opened, replaced
from raflora.worker.deidentification.surrogates import Surrogates
from raflora.worker.deidentification.value_lists import listed_values
from raflora.worker.readers.rows import Row

COLUMNS = Columns(DataConfig(), "", {}, {})
WORD_NAMES = ("Stone", "Rash", "Burns", "Ray", "Ward", "Rose", "White", "Head", "Cook", "Fields", "Tamsin", "Koch")
ENCODINGS = [
    str,
    quote,
    lambda word: json.dumps(word)[1:-1],
    lambda word: word.encode("ascii", "xmlcharrefreplace").decode(),
    lambda word: f"{word[0]}\u200b{word[1:]}",
]
MARKUP = ["{}", "**{}**", "*{}*", "_{}_", "`{}`", "~~{}~~", "<b>{}</b>", "<em><u>{}</u></em>"]


def search_in(text, listed=(), marked=(), score=1.0):
    record = opened(Row("", Path(), {"text": text}), COLUMNS)
    places = [(text.index(words), words, label) for words, label in marked]
    predictions = [Prediction(start, start + len(words), label, score) for start, words, label in places]
    search = Search(Phrases(known_values((name, Kind.NAME) for name in listed)))
    return record, record.findings(search, predictions)


def found_in(text, **options):
    record, findings = search_in(text, **options)
    return [value for value, _ in record.values(findings)]


def clean(text, secret=b"", **options):
    return replaced(*search_in(text, **options), (), secret, "en_US").cells["text"]


@pytest.mark.parametrize("number", ["212-555-0187", "73920158", "5500 0055 5555 5559", "GB82 WEST 1234 5698 7654 32"])
@pytest.mark.parametrize(
    "form",
    [
        *MARKUP,
        *("<{}>", "[{}](tel:)", "({})", "|{}|7|", "<td>3</td><td>{}</td>", '<a href="x">{}</a>', "3,{},41", "{},41"),
        *("a;{};b", "id1={}&b=2", "* {}", "> {}", "=> {}", "&lt;{}&gt;", "- **Number:** {}", "\\n{}\\n", "{}*"),
    ],
)
def test_a_number_is_replaced_beside_any_markup_which_stays(number, form):
    before, after = f"Noted: {form} today".split("{}")
    new = clean(before + number + after).removeprefix(before).removesuffix(after)
    assert re.sub(r"\w", "w", new) == re.sub(r"\w", "w", number)
    assert new[-4:] != number[-4:]


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("**MRN:** 4821", ["4821"]),
        ("<mrn>4821</mrn>", ["4821"]),
        ("212-<b>555</b>-0187", ["212-555-0187"]),
        ("212\\-555\\-0187", ["212-555-0187"]),
        ("| Patient | MRN | Sodium |\n|---|---|---|\n| Ulvi Brask | 4821 | 139 |", ["Ulvi Brask", "4821"]),
        ("<tr><th>MRN</th><th>Age</th></tr><tr><td>4821</td><td>104</td></tr>", ["4821"]),
        ("mrn,amount\n58213,12450", ["58213"]),
        ("And yours?\n58213", ["58213"]),
        ("How many came?\n58213", []),
        ("Her number is 58213.", ["58213"]),
        ("Mrs. Brask (58213) is here.", ["Brask", "58213"]),
        ("What is the balance of 73920158?", ["73920158"]),
        ("The total for 7392015 is due.", ["7392015"]),
        ("Pay the fee, or ring 612 345 678.", ["612 345 678"]),
        ("I have an error, account 73920158", ["73920158"]),
        ("**Tenant:** Ulvi Brask", ["Ulvi Brask"]),
    ],
)
def test_a_label_or_a_heading_tells_whose_a_value_is(text, values):
    assert found_in(text) == values


@pytest.mark.parametrize("person", ["", "Mr. Brask is here. "])
@pytest.mark.parametrize(
    "fact",
    [
        "Chloride 101 104 103 99",
        "Glucose 110 245 180 320",
        "Readings 135/85 128/82 141/90",
        "Birth weights 3210 3350 3415 3520",
        "Troponin was 18734 on arrival.",
        "Platelets: 187345",
        "The odometer reads 148213.",
        "It used 73921 kWh, for 12450,50 in all.",
        "The town has a population of 1284731.",
        "Use CPT codes 93000, 93005 or 93010.",
        "Asthma is SNOMED CT 195967001, and the NDC is 0173-0682-20.",
        "Error code 80070005 concerns part number 4471902.",
        '{"total": 73921, "price_cents": 129950}',
        "1500 - 135 - 141 = 1224, and 110*125=13750",
        "Pain fell from 8/10 to 3/10 on 1/2 tablet, and the score is 12/30.",
        "Up to 5 may come by the 5th of each month.",
        "With your account, I recommend SAVER24X.",
    ],
)
def test_measurements_amounts_and_public_codes_stay(person, fact):
    assert clean(person + fact).endswith(fact)


def test_a_classifier_changes_no_measurement():
    assert found_in("Ferritin was 18734", marked=[("18734", "account_number")]) == []


@pytest.mark.parametrize("secret", [bytes([number]) for number in range(8)])
def test_all_dates_of_a_person_move_together(secret):
    forms = ["%B %d, %Y", "%B %d", "%d %b", "%m/%d", "%d.%m.", "%Y%m%d", "%d%b%Y", "%Y-%m-%d", "%d-%b-%y", "%m月%d日"]
    day = datetime(2022, 6, 7)
    new = clean("Mr. Brask, " + "; ".join(f"on {day:{form}}" for form in forms), secret).split(", ", 1)[1]
    moved = datetime.strptime(new.split("; ")[0], "on %B %d, %Y")
    assert moved != day
    assert new == "; ".join(f"on {moved:{form}}" for form in forms)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("June 2-5, 2022", "July 14-17, 2022"),
        ("June 18-25, 2022", "July 30-August 6, 2022"),
        ("18th to 25th June 2022", "30th July to 6th August 2022"),
        ("18.-25.06.2022", "30.07.-06.08.2022"),
        ("November 18-25, 2022", "December 30-January 6, 2023"),
        ("June 2022", "July 2022"),
        ("06/2022", "07/2022"),
        ("2022-06", "2022-07"),
        ("7 июня 2022", "19 июля 2022"),
    ],
)
def test_a_range_keeps_its_length_and_a_month_moves_too(old, new):
    assert found_in(f"Mr. Brask stayed {old} with us") == ["Brask", old]
    finding = Finding(0, len(old), Kind.DATE)
    scopes = (Surrogates(b"", str(number).encode(), (), "en_US") for number in range(10_000))
    probe = Finding(0, 10, Kind.DATE)
    by_6_weeks = next(each for each in scopes if edited("2022-06-01", each.edits("2022-06-01", probe)) == "2022-07-13")
    assert edited(old, by_6_weeks.edits(old, finding)) == new


@pytest.mark.parametrize(
    ("text", "day"),
    [
        ("on June 2 and 3 days later", "June 2"),
        ("on June 2 of this year", "June 2"),
        ("on 6/14 pain returned", "6/14"),
        ("in room 12 June 2, 2022", "June 2, 2022"),
    ],
)
def test_a_date_is_told_from_the_numbers_and_words_beside_it(text, day):
    assert found_in(f"Mr. Brask: {text}") == ["Brask", day]


def test_a_lone_day_moves_with_its_month():
    new = clean("Mr. Brask came on 2 June 2022, left on 5 June, and rang on the 5th.")
    assert re.search(r"left on (\d+) \w+, and rang on the \1[a-z]{2}\.", new)
    assert "5 June" not in new


def test_an_account_number_that_looks_like_a_date_is_a_number_throughout():
    record, findings = search_in("account 20120607, yes 20120607")
    assert record.values(findings) == [("20120607", Kind.NUMBER)] * 2


@pytest.mark.parametrize(
    ("text", "is_day_first"),
    [("3/4/2021 to 25/4/2021", True), ("04-25-2021", False), ("3/4/2021, 2021-04-25 and 25.04.2021", None)],
)
def test_unambiguous_dates_show_the_order(text, is_day_first):
    assert day_first_in(text) is is_day_first


@pytest.mark.parametrize(
    ("others", "locale", "is_day_first", "form"),
    [
        (["25/04/2021"], "en_US", None, "%d/%m/%Y"),
        ([], "en_US", True, "%d/%m/%Y"),
        ([], "en_GB", None, "%d/%m/%Y"),
        (["04/25/2021"], "en_GB", None, "%m/%d/%Y"),
    ],
)
def test_an_ambiguous_date_is_read_in_the_order_of_the_others(others, locale, is_day_first, form):
    surrogates = Surrogates(b"", b"", [(each, Kind.DATE) for each in others], locale, is_day_first=is_day_first)
    olds = "2021-04-03", f"{datetime(2021, 4, 3):{form}}"
    plain, ambiguous = (edited(old, surrogates.edits(old, Finding(0, 10, Kind.DATE))) for old in olds)
    assert datetime.strptime(ambiguous, form) == datetime.fromisoformat(plain)


@pytest.mark.parametrize(
    "text",
    [
        "A bladder stone caused the rash, and her fever rose.",
        "Burns need cooling. Rash is common. White cells are low.",
        "Cook the rice, and get an X-Ray on Ward 5.",
        "Kidney Stone Treatment",
        "Head injuries heal. Stones may pass. Fill in all fields.",
        "Das sagt der Koch.",
    ],
)
def test_a_listed_name_stays_where_it_is_an_ordinary_word(text):
    assert found_in(text, listed=WORD_NAMES) == []


@pytest.mark.parametrize(
    "text", ["Tamsin Stone is in.", "ask mrs stone", "We told Stone so.", "Stone has phoned.", "STONE, Tamsin", "Stone"]
)
def test_a_listed_word_is_replaced_where_it_is_a_name(text):
    assert "stone" not in clean(text, listed=WORD_NAMES).lower()


def test_a_patients_name_changes_no_word_of_her_own_record():
    assert clean("Mrs. White is ill. White cells are low, and the skin is white. White agreed.").count("hite") == 2


def test_a_listed_table_gives_full_names(tmp_path):
    (tmp_path / "patients.csv").write_text("first_name,last_name\nRose,Ward\n")
    record = opened(Row("", Path(), {"text": "have rose ward sign on the ward"}), COLUMNS)
    findings = record.findings(Search(listed_values([tmp_path / "patients.csv"])[0]), ())
    assert record.values(findings) == [("rose ward", Kind.NAME)]


@pytest.mark.parametrize(
    ("name", "written"),
    [
        *[("Gündoğan", each) for each in ("GUNDOGAN", "Guendogan", "G&uuml;ndo&#287;an", "G%C3%BCndo%C4%9Fan")],
        *[("Gündoğan", each) for each in ("G\\u00fcndo\\u011fan", "GÃ¼ndoÄŸan", "**G**ündoğan", "gündoğans")],
        *[("Gundogan", "Gündoğan"), ("K\u0131l\u0131ç", "KILIC"), ("Słomka", "Slomka"), ("Bjørnstad", "Bjoernstad")],
        *[("Słomka", "Słomki"), ("Zaleska", "Zaleskiej"), ("Dvořák", "Dvořákovi"), ("Brask", "Brasks")],
        *[("Virtanen", "Virtaselle"), ("Παπαδάκης", "Παπαδάκη"), ("Παπαδάκης", "Papadakis"), ("Ольга", "Ольге")],
        *[("Щербаков", "Shcherbakov"), ("Чехов", "Tschechow"), ("Zhukovsky", "Жуковского"), ("O'Dowd", "ODowd")],
        *[("Ulvi Brask", "UlviBrask"), ("محمود", "لمحمود"), ("Ulvi Brask", "ulvi%20brask")],
    ],
)
def test_a_known_name_is_replaced_in_every_form(name, written):
    assert found_in(f"see {written} now", listed=[name]) == [normalized(written).plain]
    assert re.fullmatch(r"see [^\W\d]+ now", re.sub(r"\*|%20", "", clean(f"see {written} now", listed=[name])))


@pytest.mark.parametrize(
    ("name", "text", "written"),
    [("วิชัย ใจดี", "คุณวิชัยมาแล้ว", "วิชัย"), ("王小明", "请小明明天来", "小明"), ("サトウ", "さとうさんです", "さとう")],
)
def test_a_known_name_is_found_in_a_script_without_spaces(name, text, written):
    assert found_in(text, listed=[name]) == [written]


def test_an_inflected_name_keeps_its_person_and_its_ending():
    name, plural, sister = clean("Daniel Brask|Brasks|Daniela Brask", listed=["Daniel Brask"]).split("|")
    assert plural == f"{name.split()[1]}s"
    assert not sister.startswith(name.split()[0])


@pytest.mark.parametrize("form", ["let {} sign it", "give {} 5 mg", "the {} procedure", "{} syndrome", "{} score: 4"])
def test_a_sure_or_listed_full_name_is_never_taken_for_a_medical_term(form):
    text = form.format("Ulvi Brask")
    assert found_in(text, marked=[("Ulvi Brask", "PER")]) == found_in(text, listed=["Ulvi Brask"]) == ["Ulvi Brask"]


@pytest.mark.parametrize(
    ("text", "marked", "names"),
    [
        ("its ulvi brask, room 4\nThanks Ulvi", "Ulvi", ["ulvi brask", "Ulvi"]),
        ("ulvi page here\nThanks Ulvi", "Ulvi", ["ulvi page", "Ulvi"]),
        ("Will Brask, room 4\nThanks Will.", "Will.", ["Will Brask", "Will"]),
        ("hope stone, room 4\nSure Hope, I hope so.", "Hope", ["hope stone", "Hope"]),
        ("for ULVI BRASK today\nThanks Ulvi", "Ulvi", ["ULVI BRASK", "Ulvi"]),
        ("Ulvi Brask kam. Brasks Blutbild fehlt.", "Ulvi Brask", ["Ulvi Brask", "Brasks"]),
        ("ulvi called.\nThanks Ulvi", "Ulvi", ["ulvi", "Ulvi"]),
        ("its ulvi brask here", "its ulvi brask here", ["ulvi brask"]),
        ("I am Ulvi at Harbor Telecom", "Ulvi at Harbor Telecom", ["Ulvi"]),
        ("Regards, Ulvi Brask Support Team", "Ulvi Brask Support Team", ["Ulvi Brask"]),
    ],
)
def test_a_name_is_found_whole_and_ends_where_it_ends(text, marked, names):
    assert found_in(text, marked=[(marked, "PER")]) == names


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("Hello Will, hold Reset. Thank you Hope", ["Will", "Hope"]),
        ("Hi Will,\ncustomer: will reboot and try\nagent: A reboot helps.", ["Will"]),
        ("Dear Staff,\nWe hope to open on 24 December 2027. Thanks, will do.", []),
        ("Patient: Maria denies fever, chills.\nFever is gone.", ["Maria"]),
        ("customer: will this work?\nHi Will! Yes, it will.", ["Will"]),
        ("customer: will hope help?\nDear Guest, it will.", []),
    ],
)
def test_an_ordinary_word_by_which_somebody_is_greeted_is_a_name(text, names):
    assert found_in(text) == names


def test_a_value_has_one_replacement_in_any_case():
    line = "Mr. Ulvi Brask, account KT-73920158, 07700 900123, 9 Mill Close, Ely CB7 4DL, Ulvi.Brask@Gmail.com"
    first, second = clean(f"{line}\n{line.lower()}").split("\n")
    assert first.lower() == second
    assert re.fullmatch(r"Mr\. (\w+) (\w+), account KT-\d{8}, 07\d{3} \d{6}, .*, \1\.\2@Gmail\.com", first)


@pytest.mark.parametrize(
    ("cells", "are_persons"),
    [
        ({"carer": ["Ulvi Brask", "Oddny", "tesfu ghirmay", "Stone"]}, True),
        ({"Customer": ["BRASK, ULVI", "Oddny Vik", "Ulvi Brask", "王小明"]}, True),
        ({"name": ["Ulvi Brask", "Oddny Vik", "Tesfu Ghirmay", "Hope"]}, True),
        ({"name": ["Maria", "Kevin", "Oddny", "Hope"]}, True),
        ({"reviewed_by": ["Brask", "Brask", "Brask", "Brask"]}, True),
        ({"meta": [{"patient": {"name": each}} for each in ("Brask", "Oddny", "Vik", "Tesfu")]}, True),
        ({"name": ["Metformin", "Humira", "Insulin Glargine", "Allegra"]}, False),
        ({"name": ["Humira Pen", "Lantus Solostar", "Ozempic Flextouch", "Advil Liquigel"], "price": [1] * 4}, False),
        ({"name": ["Garden Chair", "Steel Kettle", "Oak Table", "Desk Lamp"]}, False),
        ({"customer": ["retail", "wholesale", "retail", "business"]}, False),
        ({"patient": ["I have a cough.", "Yes", "It hurts here", "Thanks"]}, False),
    ],
    ids=str,
)
def test_every_cell_of_a_column_of_persons_is_replaced(cells, are_persons):
    columns = {**cells, "prompt": ["Why?"] * 4, "response": ["So."] * 4}
    rows = [Row("", Path(), dict(zip(columns, each, strict=True))) for each in zip(*columns.values(), strict=True)]
    found = columns_in(rows, DataConfig(group_by="none"), ())
    records = [opened(row, found) for row in rows]
    changed = [
        replaced(each, each.findings(Search(), ()), (), b"", "en_US").cells != each.row.values for each in records
    ]
    assert changed == [are_persons] * 4


def test_a_locale_without_names_takes_those_of_its_language_or_is_refused():
    assert names_of("it_CH") == names_of("it_IT")
    assert names_of("ar_EG").last[0] > "\u0600"
    with pytest.raises(ConfigError, match="no names in this language"):
        check_locale("sq_AL")


@pytest.mark.parametrize("path", sorted((Path(__file__).parents[2] / "examples" / "tutorial").glob("*.jsonl")), ids=str)
def test_the_patterns_find_nothing_in_the_tutorial(path):
    assert not any(map(found_in, path.read_text().splitlines()))


@pytest.mark.search
@seed(0)
@settings(max_examples=150, deadline=None, database=None)
@given(
    st.lists(st.tuples(st.text("abZ7öłЖ", min_size=1), st.sampled_from(ENCODINGS), st.sampled_from(MARKUP)), min_size=1)
)
def test_any_escaped_word_in_any_markup_is_read_plainly_and_replaced_alone(words):
    text = normalized(" ".join(markup.format(encode(f"a{word}z")) for word, encode, markup in words))
    assert text.plain == " ".join(f"a{word}z" for word, *_ in words)
    edits = [text.in_original(Edit(*word.span(), "x")) for word in re.finditer(r"\w+", text.plain)]
    assert edited(text.original, edits) == " ".join(markup.format("x") for *_, markup in words)


@pytest.mark.search
@given(st.from_regex(names._LABELED))
def test_the_quick_search_for_labeled_names_skips_none(text):
    assert names._NEAR_LABELED.search(text)
