"""The worker's own replacement of identifiers: what a model reads and is taught, and what the site keeps and sees."""

import json
import re
import shutil
from pathlib import Path

import pytest
from identifier_classifier import tiny_identifier_classifier
from task_cases import CASES
from tiny_models import LLAMA_ORDER, tiny_llama

from raflora.cli.main import main
from raflora.worker.agent.stored_texts import delete_texts
from raflora.worker.config import DEFAULT_CLASSIFIER, DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.columns.checks import Table
from raflora.worker.data.columns.detection import usual_settings
from raflora.worker.deidentification.detection import Search
from raflora.worker.deidentification.sealed_files import SealedFiles
from raflora.worker.deidentification.site_search import SiteSearch
from raflora.worker.migrate import current_settings, stamped_settings
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy
from raflora.worker.readers.reading import read_rows
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.site_state.split_rule import FILE
from raflora.worker.trainer.data_loading import identifiers_of, load_site_data, search_before_loading
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.site_identifiers import classifier_named
from raflora.worker.trainer.tasks.preferences import chosen_in
from raflora.worker.trainer.tasks.task import tokenizer_in
from raflora.worker.trainer_protocol import Load

pytestmark = pytest.mark.torch
SURNAMES = ["Quillfeld", "Thornquay", "Okenridge", "Ulverbeck", "Dalloby", "Marrowgate", "Ashkettle", "Pellingham"]
HOTLINE = "020 7946 0123"
MISSING = ["no-such/classifier"]


def chat(*turns, **more):
    messages = [{"role": ("user", "assistant")[n % 2], "content": text} for n, text in enumerate(turns)]
    return {"messages": messages, **more}


def desk():
    return [
        chat(f"Mrs. {name}, account 4821337{n}.", f"Thanks Mrs. {name}, 4821337{n} has 555-014{n}. Ring {HOTLINE}.")
        for n, name in enumerate(SURNAMES)
    ]


def write(records, name="in.jsonl"):
    Path(name).write_text("".join(json.dumps(record) + "\n" for record in records))
    return name


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return load_model(ModelConfig(path=str(tiny_llama(tmp_path_factory.mktemp("llama"))), device="cpu"), LLAMA_ORDER)


@pytest.fixture(scope="module")
def classifier(tmp_path_factory):
    return [str(tiny_identifier_classifier(tmp_path_factory.mktemp("classifier")))]


class Site:
    def __init__(self, model, order=LLAMA_ORDER):
        self.model = model
        self.request = Load("", order)
        Path("state").mkdir(exist_ok=True)

    def config(self, train, *, epsilon=None, **settings):
        settings = {"identifier_classifiers": [], "holdout": 0.3} | settings
        data = DataConfig(train=train, **{key: value for key, value in settings.items() if value is not None})
        policy = SitePolicy(privacy=PrivacyPolicy(epsilon=epsilon) if epsilon else None)
        base = ModelConfig(path=str(self.model.folder), offline=True)
        return WorkerConfig(state_dir=Path("state"), model=base, data=data, policy=policy)

    def load(self, train, **settings):
        config = self.config(train, **settings)
        self.preparation, self.data, _ = load_site_data(config, self.model, self.request, is_first=True)
        return self

    @property
    def examples(self):
        return [*self.data.train, *self.data.test]

    def read(self):
        return [self.preparation.tokenizer.decode(each["input_ids"]) for each in self.examples]

    def taught(self, tokenizer=None):
        decode = (tokenizer or self.preparation.tokenizer).decode
        examples = (chosen_in(each) if "middle" in each else each for each in self.examples)
        return [decode([label for label in each["labels"] if label >= 0]) for each in examples]


@pytest.fixture
def site(model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Site(model)


def test_no_persons_value_reaches_an_example_and_the_split_is_that_of_the_raw_records(site):
    def split():
        sides = site.data.split.train, site.data.split.test
        return [[(one.row.where, one.given, one.answer) for one in side] for side in sides]

    site.load(write(desk()), replace_identifiers=False)
    raw = split()
    assert all(any(name in text for text in site.read()) for name in SURNAMES)
    assert "every site can read them" in site.data.identifiers[0]
    site.load("in.jsonl")
    assert split() == raw
    assert not any(value in text for value in (*SURNAMES, "482133", "555-014") for text in site.read())
    assert not any(b"Quillfeld" in file.read_bytes() for file in Path("state/prepared-examples").iterdir())


@pytest.mark.parametrize("packing", [False, True])
def test_an_invented_value_is_taught_only_where_it_is_copied(site, packing):
    site.load(write(desk()), packing=packing, max_length=400)
    read = "".join(site.read())
    copies = re.findall(r"Mrs\. (\w+), account (\d+)\.", read)
    assert len(copies) == len(SURNAMES)
    for name, account in copies:
        assert f"Thanks Mrs. {name}, {account} has. Ring {HOTLINE}." in "".join(site.taught())


def test_a_date_is_copied_in_another_notation_but_not_by_sharing_its_day_and_year(site):
    record = chat("Mrs. Quillfeld came on 13 March 2031.", "Noted: 2031-03-13. Next: 13 May 2031, 13 July 2031.")
    site.load(write([record]), test=write([chat("Hi", "Hi")], "test.jsonl"))
    assert re.fullmatch(r"Noted: \d{4}-\d\d-\d\d\. Next: ?, ?\.</s>", site.taught()[0])


def test_a_value_in_an_earlier_example_of_a_long_document_is_not_copied(site):
    text = f"Call 555-0142 or 555-0142. {'So it goes. ' * 12}Call 555-0142."
    site.load(write([{"text": text}]), test=write([{"text": "Fine."}], "test.jsonl"), documents=True, max_length=64)
    (invented,) = set(re.findall(r"\d{3}-\d{4}", "".join(site.read())))
    assert ("".join(site.read()).count(invented), "".join(site.taught()).count(invented)) == (3, 1)


@pytest.mark.parametrize("task", ["seq2seq", "dpo", "image-text-to-text", "speech-to-text"])
def test_the_other_models_that_write_text_are_not_taught_a_number(task, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    case = CASES[task]
    site = Site(load_model(ModelConfig(path=str(case.save(tmp_path / "model"))), case.order(task)), case.order(task))
    column = {"seq2seq": "target", "dpo": "chosen", "speech-to-text": "transcript"}.get(task, "answer")
    file = write([{**case.record(n, tmp_path), column: f"555-014{n} one"} for n in range(1, 5)])
    settings = usual_settings(Table(task, (), list(read_rows(Path(file), ())), DataConfig(train=file)))
    tokenizer = tokenizer_in(site.model.folder)
    assert all(
        re.search(r"\d", text) for text in site.load(file, replace_identifiers=False, **settings).taught(tokenizer)
    )
    taught = site.load(file, **settings).taught(tokenizer)
    assert all("one" in text and not re.search(r"\d", text) for text in taught)


def test_a_nested_prompt_and_response_are_replaced(site):
    records = [{"pair": {"asked": f"Is Mr. {name} in?", "said": "Ring 555-0142."}} for name in SURNAMES[:2]]
    settings = {"prompt_column": "pair.asked", "response_column": "pair.said"}
    read = "".join(site.load(write(records), test="in.jsonl", **settings).read())
    assert ("Is Mr." in read, "Quillfeld" in read, "555-0142" in read) == (True, False, False)


def test_the_site_sees_counts_and_a_private_page_and_one_list_teaches_an_unclear_value(site):
    rare = chat("Where do I send a photo?", "To photos@lampshop.example, for Zorbix Wendolo.")
    lines = "\n".join(site.load(write([*desk(), rare])).data.identifiers)
    assert "replaced in 9 of 9 records" in lines
    assert "kept as your organization's own: phone numbers: 1" in lines
    assert "9 value(s) in your answers may be yours or a person's" in lines
    assert not any(value in lines for value in ("Quillfeld", HOTLINE, "photos@"))
    page = Path("state/identifiers.html")
    kept, unclear, suspected = (part.partition("<h2")[0] for part in page.read_text().split("<h2 id=")[1:4])
    assert (HOTLINE in kept, "photos@lampshop.example" in unclear, "Zorbix Wendolo" in suspected) == (True,) * 3
    assert {Path("state", name).stat().st_mode & 0o077 for name in (page.name, "identifiers.secret")} == {0}
    assert "@" not in "".join(site.taught())
    Path("public.txt").write_text("photos@lampshop.example\n")
    Path("persons.txt").write_text("Zorbix Wendolo\n")
    taught = "".join(site.load("in.jsonl", public_values="public.txt", personal_values="persons.txt").taught())
    assert ("photos@lampshop.example" in taught, "Wendolo" in taught) == (True, False)


def test_deleting_the_texts_removes_the_page_and_the_next_start_invents_the_same_values(site):
    before = site.load(write(desk())).read()
    delete_texts(Path("state"))
    assert not any(b"Quillfeld" in file.read_bytes() for file in Path("state").rglob("*") if file.is_file())
    assert site.load("in.jsonl").read() == before


def test_a_person_who_opted_out_is_not_on_the_page(site):
    records = [record | {"patient_id": f"P{n}"} for n, record in enumerate(desk())]
    Path("out.txt").write_text("P0\n")
    site.load(write(records), group_column="patient_id", opt_out="out.txt")
    page = Path("state/identifiers.html").read_text()
    assert ("555-0140" in page, "555-0141" in page) == (False, True)


def test_a_site_of_an_earlier_release_keeps_its_records_until_it_chooses(site):
    site.load(write(desk()))
    rule = json.loads(Path("state", FILE).read_text())
    del rule["replaces_identifiers"]
    Path("state", FILE).write_text(json.dumps(rule))
    for _ in range(2):  # the first load writes the rule again
        assert "Quillfeld" in "".join(site.load("in.jsonl").read())
    assert "data.replace_identifiers=true" in site.data.identifiers[0]
    assert "Quillfeld" not in "".join(site.load("in.jsonl", replace_identifiers=True).read())


def test_the_default_classifier_is_needed_only_if_the_patterns_find_a_person(site):
    public = [chat(f"Who helps with {topic}?", f"Ring {HOTLINE}.") for topic in ("keys", "lamps", "bills", "boxes")]
    assert HOTLINE in site.load(write(public), identifier_classifiers=None).taught()[0]
    assert site.data.identifiers[0].startswith("the patterns find no person")
    with pytest.raises(DataError, match=r"classifier .* is not available: .*data\.identifier_classifiers=\[\]"):
        site.load(write(desk()), identifier_classifiers=MISSING)


def test_a_classifier_that_the_site_names_searches_records_in_which_the_patterns_find_nobody(site, classifier):
    records = [chat("Is Zork in?", "No.")]
    for more in ({}, {"epsilon": 8}):
        site.load(write(records), test=write([chat("Hi", "Hi")], "t.jsonl"), identifier_classifiers=classifier, **more)
        assert "Zork" not in site.read()[0]


@pytest.mark.parametrize("named", [None, [DEFAULT_CLASSIFIER]])
def test_the_default_classifier_searches_all_records_if_the_site_names_it(site, named):
    config = site.config(write(desk()), identifier_classifiers=named)
    in_trainer = WorkerConfig.model_validate_json(config.model_dump_json())
    assert identifiers_of(in_trainer, site.request).search().classifies_all == bool(named)
    assert "identifier_classifiers" not in stamped_settings(config.model_dump(include={"data"}), config.data)["data"]


def test_the_default_in_an_earlier_releases_dump_is_no_choice():
    earlier = DataConfig().model_dump(mode="json", exclude={"teaches"}) | {
        "identifier_classifiers": [DEFAULT_CLASSIFIER]
    }
    assert "identifier_classifiers" not in current_settings({"data": earlier})["data"]
    assert "identifier_classifiers" in current_settings({"data": earlier | {"teaches": "auto"}})["data"]


def test_one_person_makes_the_default_classifier_search_all_files(site, classifier):
    rows = [Row(f"{name}, line 1", Path(), one) for name, one in (("a", desk()[0]), ("b", chat("And Zork?", "Yes.")))]
    fetch = lambda: [classifier_named(classifier[0], site.config("a").model)]  # noqa: E731
    search = SiteSearch(DataConfig(), "causal-lm", Search(), bytes(32), SealedFiles({}, ()), fetch, None)
    with search.run(rows) as found, search.run(rows[1:]) as alone:
        assert (found.classified, list(found.changed), alone.classified) == ({"a", "b"}, [0, 1], set())


def test_a_name_in_another_script_is_not_taught_and_the_site_is_told(site, classifier):
    records = [chat("In Chinese: Laura Finch has gout.", "劳拉·芬奇患有痛风。"), chat("In Chinese: gout", "痛风")]
    settings = {"test": write([chat("Hi", "Hi")], "test.jsonl"), "identifier_classifiers": classifier}
    lines = "\n".join(site.load(write(records), **settings).data.identifiers)
    assert "! 1 record(s) are left out" in lines
    assert len(site.data.train) == 1
    assert "! 2 record(s) have text in a script in which the detectors find no names" in lines


def test_a_record_with_a_name_in_another_script_is_neither_trained_nor_scored(site):
    records = [chat("In Russian: Thank you, Mary.", "Спасибо, Мэри."), chat("In Russian: no", "Нет")]
    tested = [chat("In Russian: Tom is here.", "Том здесь."), chat("In Russian: yes", "Да")]
    data = site.load(write(records), test=write(tested, "test.jsonl")).data
    assert [row.where for side in data.split.rows for row in side] == ["in.jsonl, line 2", "test.jsonl, line 2"]
    assert (len(data.train), len(data.test), len(data.test_rows)) == (1, 1, 1)


def test_a_site_with_only_such_records_is_told_that_it_teaches_almost_nothing(site):
    files = {
        "train": write([chat("In Chinese: Thank you, Mary.", "谢谢玛丽。")]),
        "test": write([chat("Hi", "Hi")], "t.jsonl"),
    }
    assert "teaches almost nothing" in site.load(**files).data.identifiers[-1]
    assert "玛丽" not in site.read()[0]
    with pytest.raises(DataError, match=r"all 1 record\(s\) are left out"):
        site.load(**files, epsilon=8)


def test_the_command_writes_no_record_with_a_name_in_another_script(site):
    write([chat("In Russian: Thank you, Mary.", "Спасибо, Мэри."), chat("Is Mrs. Quillfeld in?", "Ring 555-0142.")])
    assert main(["deidentify", "in.jsonl", "--out", "clean.jsonl", "--classifier=none"]) == 0
    assert len(Path("clean.jsonl").read_text().strip().splitlines()) == 1
    assert not re.search(r"\d", site.load("clean.jsonl", test=write([chat("Hi", "Hi")], "t.jsonl")).taught()[0])


def test_the_page_shows_a_listed_name_as_kept_and_a_persons_number_not_as_unclear(site):
    Path("public.txt").write_text("Helen Marsh\n")
    records = [chat("Next?", "Maria Quillfeld, phone number 555-0142, has asthma."), chat("Boss?", "Helen Marsh.")]
    site.load(write(records), test="in.jsonl", public_values="public.txt")
    page = Path("state/identifiers.html").read_text()
    kept, unclear, _, replaced = (part.partition("<h2")[0] for part in page.split("<h2 id=")[1:5])
    assert ("Helen Marsh" in kept, "There are none" in kept) == (True, False)
    assert ("There are none" in unclear, "555-0142" in replaced) == (True, True)


def test_the_classifier_searches_all_files_before_the_model_loads(site, classifier):
    write([*desk(), chat("Is Zork in?", "No.")])
    settings = {"identifier_classifiers": classifier, "test": write([chat("And Zork?", "Yes.")], "test.jsonl")}
    search_before_loading(site.config("in.jsonl", **settings), site.request)
    stored = Path("state/identifier-predictions").read_bytes()
    assert ["Zork" in text for text in site.load("in.jsonl", **settings).read()[-2:]] == [False, False]
    assert Path("state/identifier-predictions").read_bytes() == stored


def test_under_a_budget_a_record_is_the_same_with_and_without_the_others(site, classifier):
    settings = {"epsilon": 8, "identifier_classifiers": classifier, "test": write([chat("Hi", "Hi")], "test.jsonl")}
    records = [*desk()[:4], chat("Is Zork in?", "No."), chat("Is Zork with Mr. Quill?", "No.")]
    together = site.load(write(records), **settings).examples[:-1]
    assert "only the values in data.public_values are kept" in "".join(site.data.identifiers)
    assert "Zork" not in site.read()[5]
    assert [site.load(write([record]), **settings).examples[0] for record in records] == together


def deidentify(*flags):
    assert main(["deidentify", write(desk()), "--out", "clean.jsonl", "--classifier", "none", *flags]) == 0
    return [json.loads(line)["messages"][1]["content"] for line in Path("clean.jsonl").read_text().splitlines()]


@pytest.mark.parametrize("has_private_folder", [True, False])
def test_a_file_of_the_command_is_not_replaced_again_and_its_invented_values_are_not_taught(site, has_private_folder):
    answers = deidentify()
    if not has_private_folder:
        shutil.rmtree("clean.jsonl.private")
    site.load("clean.jsonl", identifier_classifiers=MISSING)
    assert all(answer in "".join(site.read()) for answer in answers)
    assert all(f"has. Ring {HOTLINE}." in text for text in site.taught())


def test_a_file_of_the_command_is_taught_like_the_original_and_an_earlier_one_still_opens(site):
    record = chat("Mrs. Quillfeld came on 2031-03-13. The day after, and the day's number?", "2031-03-14, and 13")
    assert main(["deidentify", write([record]), "--out", "clean.jsonl", "--classifier", "none"]) == 0
    settings = {"test": write([chat("Hi", "Hi")], "test.jsonl")}
    assert re.fullmatch(r"\d{4}-\d\d-\d\d, and.*", site.load("clean.jsonl", **settings).taught()[0])
    originals = Path("clean.jsonl.private/originals")
    header, entry = map(json.loads, originals.read_text().splitlines())
    del entry["withheld"]
    originals.write_text(f"{json.dumps(header)}\n{json.dumps(entry)}\n")
    assert site.load("clean.jsonl", **settings).taught()[0].startswith(", and")


def test_a_list_that_could_not_apply_to_a_file_of_the_command_stops_the_worker(site):
    deidentify()
    Path("persons.txt").write_text("Zorbix Wendolo\n")
    with pytest.raises(DataError, match="--list"):
        site.load("clean.jsonl", personal_values="persons.txt")


def test_a_budget_refuses_a_file_whose_records_were_compared(site):
    assert HOTLINE in deidentify()[0]
    with pytest.raises(DataError, match="--independent"):
        site.load("clean.jsonl", epsilon=8)
    assert HOTLINE not in deidentify("--independent")[0]
    assert site.load("clean.jsonl", epsilon=8).examples


def test_a_classifiers_texts_stay(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    task = "sequence-classification"
    case = CASES[task]
    site = Site(load_model(ModelConfig(path=str(case.save(tmp_path / "model"))), case.order(task)), case.order(task))
    file = write([{**case.record(n, tmp_path), "note": f"Mr. Quill, 555-014{n}"} for n in range(8)])
    assert site.load(file, text_column="note", label_column="mood").data.identifiers == ()
    assert not Path("state/identifiers.secret").exists()
