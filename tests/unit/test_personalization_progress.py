"""How personalization progress and gains are shown to the user."""

import json
from dataclasses import asdict, replace
from pathlib import Path

import numpy as np
import pytest

from raflora.cli.one_machine.federation import RunRecord, gains_in
from raflora.cli.one_machine.local import missing_gain_reasons
from raflora.cli.run.personalize import _Screen
from raflora.cli.support.output import print_screen
from raflora.cli.watching.gains import gains_table
from raflora.common.lora.adapter import Adapter as Adapter_
from raflora.common.lora.adapter import Factors
from raflora.worker.agent.messages import Blob, FinalAdapter
from raflora.worker.agent.personalization.export import ExportContents, _card
from raflora.worker.agent.personalization.history import WORK, Federation, TrainingHistory, begin, record_result
from raflora.worker.agent.personalization.messages import gain_sentence
from raflora.worker.agent.personalization.pipeline import Gain, last_gain
from raflora.worker.agent.personalization.progress import PersonalizationProgress, ProgressReporter, read_progress
from raflora.worker.agent.personalization.selection import Adapter, Outcomes
from raflora.worker.config import WorkerConfig
from raflora.worker.trainer_protocol import Load, ModelOrder

SETTINGS = '{"model": {"path": "tiny"}, "data": {"train": "notes.csv"}}'


def test_the_steps_of_a_phase_are_counted_across_its_stages(tmp_path: Path) -> None:
    (tmp_path / WORK).mkdir()
    reporter = ProgressReporter(tmp_path, seconds_per_step=2.0)
    assert read_progress(tmp_path) == PersonalizationProgress()
    reporter.begin("training alone", [10, 10, 5], leg=1)
    assert read_progress(tmp_path) == PersonalizationProgress("training alone", 10, 25, seconds_left=30.0)
    reporter.answer("Provisional")
    reporter.at(3, 0)
    assert read_progress(tmp_path) == PersonalizationProgress("training alone", 25, 25, 0.0, ("Provisional",))
    reporter.end()
    assert read_progress(tmp_path) == PersonalizationProgress()


def test_without_a_terminal_each_phase_and_each_result_is_printed_as_a_line(capsys: pytest.CaptureFixture[str]) -> None:
    alone = PersonalizationProgress("training alone", 0, 240, seconds_left=380.0, answers=("First answer",))
    with _Screen() as screen:
        for standing in (PersonalizationProgress(), alone, replace(alone, step=80), PersonalizationProgress(), alone):
            screen.show(standing)
    said = capsys.readouterr()
    line = "... training alone: step 0 of 240, about 6 min 20 s left"
    assert said.err.splitlines() == ["First answer", line, line]  # the phase resumes after a round interrupts it
    assert said.out == ""


def test_a_result_is_printed_once_if_nothing_is_left_to_train(capsys):
    with _Screen() as screen:
        for _ in range(2):
            screen.show(PersonalizationProgress(answers=("Ready",)))
    assert capsys.readouterr().err == "Ready\n"


def test_a_gain_is_reported_only_for_the_latest_adapter(tmp_path: Path) -> None:
    order = ModelOrder("sequence-classification", (), (), (), 4, 7)
    begin(tmp_path, Federation(Load(SETTINGS, order), "f" * 64, "float32", 4))
    gain = Gain("On your 100 held-out records", Adapter.HOME, 100, alone=0.7, together=0.8, home=0.9, give_or_take=0.1)
    (tmp_path / "home").mkdir()
    (tmp_path / "home/gain.json").write_text(json.dumps({"of": "a" * 12, **asdict(gain)}))
    assert gains_in({"ada": tmp_path}) == {}  # nothing was trained for this federation yet
    for digest, told in (("b", {}), ("a", {"ada": gain})):
        record_result(tmp_path, FinalAdapter(Blob(digest * 64, 1), None, 4, 1.0))
        assert gains_in({"ada": tmp_path, "bob": tmp_path / "bob"}) == told


def test_a_reason_is_given_for_each_site_without_a_gain(tmp_path: Path) -> None:
    def site(name: str, **settings: str) -> WorkerConfig:
        own = {"name": name, "state_dir": tmp_path / name}
        return WorkerConfig.model_validate({"model": {"path": "m"}, "data": {"train": "t.csv"}, **own, **settings})

    order = ModelOrder("sequence-classification", (), (), (), 4, 7)
    begin(tmp_path / "bob", Federation(Load(SETTINGS, order), "f" * 64, "float32", 4))
    record_result(tmp_path / "bob", FinalAdapter(Blob("a" * 64, 1), None, 4, 1.0))
    few = Gain(gain_sentence(Outcomes((1.0,) * 4, (1.0,) * 4, (1.0,) * 4)), Adapter.HOME)
    (tmp_path / "bob/home").mkdir()
    (tmp_path / "bob/home/gain.json").write_text(json.dumps({"of": "a" * 12, **few.as_json()}))
    assert [few.as_json()[name] for name in ("alone", "together", "home", "give_or_take")] == [None] * 4
    assert last_gain(tmp_path / "bob") == few
    story = RunRecord("raflora", gains={"ada": replace(few, num_records=100)})
    off = site("cem", home="off")
    assert missing_gain_reasons([site("ada"), site("bob"), off, site("dan")], story, Path("logs")) == {
        "bob": "your 4 test records are too few.",
        "cem": "personalization is not enabled (the home setting)",
        "dan": "see logs/dan.log",
    }
    assert missing_gain_reasons([off], RunRecord("raflora"), Path("logs")) == {}, "no site personalizes"


@pytest.mark.parametrize("base_model", ["", "org/base"])
def test_the_card_names_a_base_model_only_if_it_is_known(base_model: str) -> None:
    order = ModelOrder("custom", (), (), (), 4, 7)
    made = ExportContents(
        Adapter_({"q": Factors(np.ones((2, 3)), np.ones((3, 2)))}, {}), 1.0, Adapter.HOME, base_model, "", ""
    )
    card = _card(made, TrainingHistory(Federation(Load("{}", order), "f" * 64, "float32", 4)))
    assert (card.count("base model"), card.count("--model")) == ((1, 1) if base_model else (0, 0))
    assert "''" not in card


@pytest.mark.parametrize(("global_rank", "words"), [(2, "has its full rank"), (4, "is truncated to rank 2")])
def test_the_card_says_whether_a_copy_is_whole(global_rank: int, words: str) -> None:
    adapter = Adapter_({"q": Factors(np.ones((2, 3)), np.ones((3, 2)))}, {})
    federation = Federation(Load("{}", ModelOrder("custom", (), (), (), 2, 7)), "f" * 64, "float32", global_rank)
    made = ExportContents(adapter, 1.0, Adapter.TOGETHER, "", "", "")
    assert words in _card(made, TrainingHistory(federation))


def test_the_gains_table_names_the_kept_adapter(capsys: pytest.CaptureFixture[str]) -> None:
    gain = Gain("", Adapter.HOME, 100, alone=0.7, together=0.8, home=0.9, give_or_take=0.1)
    kept = {str(adapter): replace(gain, kept=adapter) for adapter in Adapter}
    print_screen(gains_table(kept))
    rows = [line.split() for line in capsys.readouterr().out.splitlines()[1:]]
    shares = ["70.0", "%", "80.0", "%", "90.0", "%"]
    assert rows == [
        ["alone", *shares, "local-only", "0.0"],
        ["home", *shares, "personalized", "+20.0", "±", "10.0"],
        ["together", *shares, "global", "+10.0", "±", "10.0"],
    ]
