"""The grades of generated answers, the choice of a site's metric, and the trivial baseline."""

import json
from random import Random

import numpy as np
import pytest

from raflora.common.reports.answer_scores import EXACT_MATCH, FIELD_F1, ROUGE_L, SENSITIVITY, Grade, scores_from
from raflora.worker.scoring.grading import grade, matches, site_metric
from raflora.worker.scoring.totals import AnsweredRecord, bounded_totals, exact_totals
from raflora.worker.scoring.word_overlap import rouge_l

SCRIPTS = {
    "latin": "fever cough rash pain nausea fatigue",
    "cyrillic": "жар кашель сыпь боль тошнота слабость",
    "arabic": "حمى سعال طفح ألم غثيان تعب",
    "devanagari": "बुखार खांसी दाने दर्द मतली थकान",
    "chinese": "发烧 咳嗽 皮疹 疼痛 恶心 疲劳",
    "thai": "ไข้ ไอ ผื่น ปวด คลื่นไส้ เหนื่อย",
}
# W0 to W5 stand for words, and N0 for a number. Each pair is a token and one that changes the meaning.
KINDS = {
    "label": ("W0 +", [("W0", "W1"), ("+", "-")]),
    "number": ("-N0.5", [("-", ""), (".", ""), (".5", ".6")]),
    "form": ('{"W0": "W1", "dose": N0, "W2": null, "ok": true}', [("W1", "W3"), ("null", "0"), ("true", "1")]),
    "JSON list": ('["W0", "W1", "W2", N0]', [('W0", "W1', 'W1", "W0')]),
    "list": ("W0, W1, W2, W3, W4, W5, N0", [("W0, W1", "W1, W0")]),
    "list with a period": ("a, b, c, d, N0, e f.", [("a, b", "b, a")]),
    "YAML": ("W0: W1\nW2: W3\nW4: N0\nok: yes", [("yes", "no")]),
    "XML": ("<case><sign>W0 W1</sign><dose>N0</dose></case>", [("W1", "W2")]),
    "tool call": ('<tool_call>\n{"name": "add", "arguments": {"W0": N0}}\n</tool_call>', [("add", "drop")]),
    "call and sentence": ('{"name": "add", "arguments": {"W0": N0}} I have noted it.', [("add", "drop")]),
    "Python call": ('[book(ward="W0", reason="W1 W2", bed=N0)]', [("bed=", "bed=-")]),
    "SQL": ("SELECT name FROM cases WHERE sign = 'W0 a' AND age > N0", [(">", "<"), (">", ">="), (" a'", " A'")]),
    "code": ("for x in W0:\n    if x != N0:\n        y += x\n    print(y)", [("!=", "=="), ("    print", "print")]),
    "shell": ("grep -r -i W0 notes/N0 | sort | head", [("-i", "-I")]),
    "solution": ("W0 W1 W2 W3 W4 W5 gives N0.\n#### N0", [("#### ", "#### -")]),
    "free text": ("W0 W1 W2 W3 > N0.5 W4 W5.", [(">", "<"), ("N0", "-N0"), (".5", " 5"), ("W4", "W0")]),
}


def scores(references, answers, train=(), **options):
    records = [AnsweredRecord((one,), answer) for one, answer in zip(references, answers, strict=True)]
    return scores_from(exact_totals(records, train, **options))


def texts(template, script):
    random = Random(0)  # noqa: S311
    found = []
    for number in random.sample(range(1, 999), 12):
        text = template.replace("N0", str(number))
        for place, word in enumerate(random.sample(SCRIPTS[script].split(), 6)):
            text = text.replace(f"W{place}", word)
        found.append(text)
    return found


def call(name, **arguments):
    return f"<tool_call>\n{json.dumps({'name': name, 'arguments': arguments})}\n</tool_call>"


@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.parametrize("kind", KINDS)
def test_one_token_that_changes_the_meaning_lowers_the_headline(kind, script):
    template, changes = KINDS[kind]
    references = texts(template, script)
    right = scores(references, references)[0]
    assert (right.metric, right.after.value) == (ROUGE_L if kind == "free text" else EXACT_MATCH, 1)
    for change in changes:
        value = scores(references, texts(template.replace(*change), script))[0].after.value
        assert value < 0.99 if kind == "free text" else value == 0, change


@pytest.mark.parametrize(
    ("reference", "answer"),
    [
        ("Twice a day", " twice a  day."),
        ("1.5", "1.5."),
        ("48", "48.00"),
        ("12,500", "12500"),
        ("٤٢", "42"),
        ("-2", "\N{MINUS SIGN}2"),
        ("fie\u0300vre", "fièvre"),
        ("两片", "两片。"),
        ('{"a": 1}', '<think>One.</think>\n```JSON\n{"a": 1}\n```'),
        ('{"a": 1, "b": {"c": "é"}}', '{"b":{"c":"\\u00e9"},"a":1.0}'),
        ("[]", "[]"),
        (call("book", ward=1, bed=2), call("book", bed=2, ward=1)),
        ('[{"name": "f", "arguments": {}, "id": "a1"}]', '[{"name": "f", "arguments": {}, "id": "b2"}]'),
        ("SELECT a FROM t WHERE b > 1", "```sql\nselect a\nfrom t where b>1;\n```"),
        ("Two packs of 12 make 24.\n#### 24", "12 + 12 = 24\n#### 24"),
        ("Halving gives $\\boxed{\\frac{1}{2}}$.", "It is \\boxed{\\frac{1}{2}}"),
    ],
)
def test_another_spelling_is_wholly_right(reference, answer):
    assert grade((reference,), answer=answer).exact_match == 1
    assert grade((reference,), answer=None) == Grade()


@pytest.mark.parametrize(
    ("reference", "answer"),
    [
        ("5 mg", "5 mg or 50 mg"),
        ("20", "2.0"),
        ("5 mW", "5 MW"),
        ("37", "<37"),
        ("37", "37 %"),
        ("3.10", "3.1"),
        ("A", "the"),
        ("A", ""),
        ("10²", "102"),
        ("<think>The label says so.</think>No", "<think>The label says so.</think>Yes"),
        ('{"a": 1}', '{"a": 1} and so on'),
        ('{"a": 1}', '{"a": 2, "a": 1}'),
        ('{"a": 1}', '{"a": "1"}'),
        ('{"a": 1}', '{"a": 1e99999999999999999999}'),
        ('{"id": 9007199254740993}', '{"id": 9007199254740992.0}'),
        (call("book", bed=1), call("book", bed=1) + call("cancel", bed=1)),
        (call("book", bed=1), call("book", bed=1) * 2),
        (call("book", bed=1) + call("book", bed=2), call("book", bed=2) * 2),
        pytest.param("[]", "[" * 100_000, id="deep"),
    ],
)
def test_a_near_miss_is_wrong(reference, answer):
    assert grade((reference,), answer=answer).exact_match == 0


@pytest.mark.parametrize(
    ("metric", "reference", "answer", "score"),
    [
        (FIELD_F1, '{"a": 1, "b": null, "c": "", "d": []}', '{"a": null, "b": null, "c": "", "d": []}', 0),
        (FIELD_F1, '{"a": 1, "b": 0}', '{"a": true, "b": 0, "c": 1e999}', 0.4),
        (FIELD_F1, '{"a": 1, "b": 2}', '{"a": 1, "b": NaN}', 0),
        (FIELD_F1, "[1, 2]", "[2, 1]", 0),
        (ROUGE_L, "take one tablet with your meal", "take two tablets with a meal", 0.5),
        (ROUGE_L, "dose 2.5", "dose (2.5).", 1),
        (ROUGE_L, "खाने के बाद एक गोली लें।", "खाने के बाद एक गोली लें", 1),
        (ROUGE_L, "ກິນຢາຫຼັງອາຫານ", "ກິນຢາ", 10 / 19),
        (ROUGE_L, "每天饭后服用一片", "每天饭后服用两片", 0.875),
    ],
)
def test_partial_credit(metric, reference, answer, score):
    assert getattr(grade((reference,), answer=answer), metric) == pytest.approx(score)


def test_rouge_l_equals_the_reference_implementation_on_plain_words():
    scorer = pytest.importorskip("rouge_score.rouge_scorer").RougeScorer(["rougeL"])
    random = Random(0)  # noqa: S311
    for _ in range(100):
        pair = [" ".join(random.choices("abcdef", k=random.randrange(90))) for _ in range(2)]
        assert rouge_l(*pair) == pytest.approx(scorer.score(*pair)["rougeL"].fmeasure)


def test_the_best_of_several_accepted_answers_counts():
    assert grade(("bed rest", "rest"), answer="Rest") == Grade(1, 1, stopped_answers=1)
    assert matches("exact", ("bed rest", "rest"), "rest")


def test_the_last_number_decides_only_where_it_is_a_result():
    assert matches("last-number", ("It is 18.",), "That makes 18, all in all, for the ward.")
    assert matches("last-number", ("4",), "The pack is 6x4")
    assert matches("last-number", ("3 + 4 = 7",), "7")
    assert not matches("last-number", ("return x > 5",), "return x < 5")
    assert not matches("last-number", ("1, 2, 3",), "2, 1, 3")
    assert not matches("last-number", ("SELECT a FROM t WHERE b > 6",), "SELECT a FROM t WHERE b < 6")


def test_long_texts_from_a_small_set_are_labels_unless_the_operator_says_otherwise():
    labels = [f"The patient is {word} eligible for this trial." for word in ("now", "not")] * 10
    assert (site_metric(labels[:2]), site_metric(labels), site_metric(labels, ROUGE_L)) == (
        ROUGE_L,
        EXACT_MATCH,
        ROUGE_L,
    )


def test_the_baseline_is_the_best_training_answer_or_a_constant_model_s_own():
    tests = ["no"] * 5 + ["maybe"] * 3 + ["yes"] * 2
    train = ["Yes", "yes.", "YES", "no", "no"]
    assert scores(tests, tests, train)[0].baseline == 0.2
    assert scores(tests, ["no"] * 10, train)[0].baseline == 0.5


def test_a_few_json_references_count_but_have_no_figure_of_their_own():
    tests = ["no"] * 9 + ['{"a": 1}']
    assert [each.num_records for each in scores(tests, tests, min_records=5)] == [10, 10]


def test_adding_or_displacing_a_record_moves_a_noised_sum_by_at_most_its_clip():
    random = Random(0)  # noqa: S311
    pool = ["no", '{"a": 1}', "Take one tablet with your evening meal."]
    moves = []
    for _ in range(1500):
        first, second, *rest = (
            AnsweredRecord(tuple(random.sample(pool, random.randint(1, 2))), *random.choices([*pool, None], k=2))
            for _ in range(random.randint(2, 5))
        )
        total = np.array(bounded_totals([first, *rest]))
        moves += [np.linalg.norm(total - bounded_totals(other)) for other in (rest, [second, *rest])]
    assert 3 < max(moves) <= SENSITIVITY


@pytest.mark.parametrize("kind", ["label", "free text"])
def test_a_constant_model_does_not_beat_the_baseline_of_a_noised_sum(kind):
    references = texts(KINDS[kind][0], "latin")
    found = scores_from(bounded_totals([AnsweredRecord((one,), references[0]) for one in references]), 0.0)[0]
    assert found.baseline >= found.after.value > 0


@pytest.mark.parametrize("totals", [exact_totals, bounded_totals])
def test_a_conversation_counts_once_with_the_mean_of_its_answers(totals):
    calls = (AnsweredRecord(("ward",), "meal"),) * 3
    found = scores_from(totals([AnsweredRecord(("rest",), "rest", earlier=calls), AnsweredRecord(("ward",), "ward")]))[
        0
    ]
    assert (found.num_records, found.after.value, found.baseline) == (2, (1 / 4 + 1) / 2, (3 / 4 + 1) / 2)


def test_a_long_conversation_moves_a_noised_sum_no_further_than_one_answer():
    one = AnsweredRecord(("rest",), "rest", "rest")
    long = AnsweredRecord(("rest",), "rest", "rest", (one,) * 50)
    assert bounded_totals([one, long]) == pytest.approx(bounded_totals([one, one]))
