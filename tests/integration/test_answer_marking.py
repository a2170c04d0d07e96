"""The comparison page in a browser: a person marks answers blind, and then sees the counts."""

import pytest
from browser import browsing, needs_browser

from raflora.worker.prediction.compared import ComparedRecord, ScoredAnswer
from raflora.worker.prediction.comparison_page import comparison_page

pytestmark = [needs_browser, pytest.mark.search]
MARK = """
const [text, mark, count] = arguments;
const answers = [...document.querySelectorAll(".answers > div")].filter((each) => each.innerText.includes(text));
for (const answer of answers.slice(0, count)) answer.querySelector(`[value=${mark}]`).click();
"""


def test_the_models_stay_hidden_until_the_marks_are_counted(tmp_path):
    answers = ScoredAnswer("Hourly.", False, 3.0, 0.0), ScoredAnswer("Daily.", False, 0.1, 0.5)
    page = tmp_path / "page.html"
    page.write_bytes(comparison_page([ComparedRecord("How often?", "Once a day.", 4, *answers)] * 60))
    with browsing(tmp_path) as browser:
        browser.open(page.as_uri())
        first = browser.run("return [...document.querySelectorAll('.answers > :first-child')].map((e) => e.innerText)")
        assert {"Daily." in text for text in first} == {False, True}
        assert not any(word in text for text in first for word in ("Adapter", "Base", "loss"))
        for marks in (("Daily.", "right", 9), ("Daily.", "wrong", 2), ("Hourly.", "wrong", 5)):
            browser.run(MARK, *marks)
        browser.open("about:blank")
        browser.open(page.as_uri())  # the marks outlast the page
        browser.run("document.querySelector('button').click()")
        assert browser.text("table").splitlines()[1:] == ["Base model\t0\t5\t55", "Adapter\t7\t2\t51"]
        assert "Adapter" in browser.text("section")
        assert browser.complaints() == []
