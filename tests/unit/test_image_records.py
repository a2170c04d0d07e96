"""Records with images in the field's formats: their reading, columns, groups and test split."""

import json
from pathlib import Path
from typing import Any

import pytest
from vision_models import save_picture, save_scan

from raflora.common.errors import ConfigError, InvalidRequest
from raflora.common.reports.preprocessing import Preprocessing, check_preprocessing
from raflora.common.tasks import IMAGE_TEXT
from raflora.worker.config import DataConfig
from raflora.worker.data.columns.checks import Table
from raflora.worker.data.columns.detection import detect_columns
from raflora.worker.data.groups import check_one_group_each, groups_of
from raflora.worker.data.records.image_records import image_file, read_conversation
from raflora.worker.data.records.turns import IMAGE_MARK
from raflora.worker.data.site.opt_outs import without_opt_outs
from raflora.worker.data.site.record_keys import keyed_rows
from raflora.worker.data.site.stable_split import hold_out
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.site_state.split_rule import SplitRule

pytestmark = pytest.mark.torch
WHAT = {"type": "text", "text": "What?"}
IMAGE = {"type": "image"}


def chat(question: Any, answer: Any = "2") -> list[dict[str, Any]]:
    return [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]


def read(values: dict[str, Any], **settings: Any) -> tuple[list[str], list[Any]]:
    """Detect the columns, and return the texts with @ for an image, and the images."""
    row = Row("line 1", Path(), values)
    config = detect_columns(IMAGE_TEXT, (), [row]).applied_to(DataConfig(**settings))
    found = read_conversation(row, config)
    return [turn.content.replace(IMAGE_MARK, "@") for turn in found.messages], [cell[0] for cell in found.images]


@pytest.mark.parametrize(
    "values",
    [
        {"image": "a.png", "question": "What?", "answer": 2},
        {"file_name": " a.png", "Query": "What?", "label": ["2"]},
        {"images": "['a.png']", "instruction": "<image>What?", "input": "", "output": "2"},
        {"image": {"bytes": None, "path": "a.png"}, "question": "What?", "choices": ["1", "2"], "answer": "B"},
        {
            "image": "a.png",
            "conversations": [{"from": "human", "value": "<image>\nWhat?"}, {"from": "gpt", "value": "2"}],
        },
        {"images": ["a.png"], "messages": json.dumps(chat("<image>What?"))},
        {"image": "a.png", "question": "What?", "choices": ["1", "2"], "label": 1},
        {"images": ["a.png"], "messages": chat("What?")},
        {"images": ["a.png"], "messages": chat(WHAT)},
        {"messages": chat("<img>a.png</img>\nWhat?")},
        {"messages": chat([{"image": "a.png", "text": "What?"}])},
        {"images": ["a.png"], "messages": chat([IMAGE, WHAT], [{"type": "text", "text": "2"}])},
        {"images": ["a.png"], "messages": chat([{**IMAGE, "text": None, "index": 0}, {**WHAT, "image": None}])},
        {"images": ["a.png"], "prompt": chat([IMAGE, WHAT])[:1], "completion": chat("")[1:]},
        {"images": ["a.png"], "texts": [{"user": "What?", "assistant": "2", "source": "x"}]},
        {"image": "a.png", "messages": chat([{**IMAGE, "image": "a.png"}, WHAT])},
        {"messages": chat([{"type": "image_url", "image_url": {"url": "file://a.png"}}, WHAT])},
        {"messages": [{"role": "user", "content": "What?", "images": ["a.png"]}, *chat("")[1:]]},
    ],
)
def test_all_formats_give_the_same_conversation(values: dict[str, Any]) -> None:
    assert read(values) == (["@What?", "2"], ["a.png"])


def test_options_follow_the_question() -> None:
    found = read({"image": "a.png", "question": "What?", "A": "1", "B": "2", "answer": "B"})
    assert found[0] == ["@What?\n\nA. 1\nB. 2", "B"]


def test_images_keep_their_places() -> None:
    both = {"images": ["a.png", "b.png"]}
    expected = (["Old @", "2", "New @?", "2"], ["a.png", "b.png"])
    assert read({**both, "messages": chat("Old <image>") + chat("New <image>?")}) == expected
    assert read({"images": ["b.png"], "messages": chat("Old <img>a.png</img>") + chat("New <image>?")}) == expected
    assert read({**both, "history": [["Old <image>", "2"]], "query": "New <image>?", "response": "2"}) == expected
    assert read({**both, "messages": chat([{**IMAGE, "index": 1}, {**IMAGE, "index": 0}])})[1] == ["b.png", "a.png"]


def test_the_question_and_the_image_are_each_optional() -> None:
    caption = {"image": "a.png", "caption": "A dog."}
    assert read(caption)[0] == ["@", "A dog."]
    assert read(caption, prompt_template="Describe.")[0][0] == "@Describe."
    assert read({**caption, "question": "Who?"}, prompt_template="Describe.")[0][0] == "@Who?"
    assert read({"image": "a.png", "choices": ["cat", "dog"], "answer": 1})[0] == ["@", "dog"]
    assert read({"image": "", "question": "What?", "answer": "2"}) == (["What?", "2"], [])


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"images": [], "messages": chat("<image>What?")}, "1 place.* 0 image"),
        ({"images": ["a.png", "b.png"], "messages": chat("<image>What?")}, "1 place.* 2 image"),
        ({"images": ["b.png"], "messages": chat([{**IMAGE, "path": "a.png"}])}, "0 place.* 1 image"),
        ({"images": ["a.png"], "messages": chat("What?", "<image>")}, "an answer holds an image"),
        ({"messages": chat([{"type": "video", "video": "a.mp4"}])}, "only a text or an image"),
        ({"image": "a.png", "messages": chat([{"video": "a.mp4"}, {"text": "What?"}])}, "only a text or an image"),
        ({"videos": ["a.mp4"], "images": [], "messages": chat("<video>")}, "'videos' holds images, sound or video"),
        ({"image": "", "caption": "A dog."}, "'image' is empty"),
        ({"image": "", "question": "", "answer": "2"}, "neither an image nor a question"),
        ({"frontal": "a.png", "lateral": "b.png", "report": "Clear."}, "'lateral' holds images"),
        ({"image": b"1", "file_name": "a.png", "lateral": "b.png", "report": "Clear."}, "column 'lateral' holds"),
        ({"image": "a.png", "text": "Is it broken?", "label": "yes"}, "data.prompt_column=text"),
        ({"image": "a.png", "frage": "Was ist das hier?", "answer": "2"}, "data.prompt_column=frage"),
        ({"image": "a.png", "befund": "Nichts."}, "data.response_column=NAME"),
    ],
)
def test_nothing_is_dropped_silently(values: dict[str, Any], message: str) -> None:
    with pytest.raises((DataError, ConfigError), match=message):
        read(values)


def test_paths_stay_inside_the_data_folder(tmp_path: Path) -> None:
    row = Row("line 1", tmp_path / "data", {})
    inside = row.folder / "images/a.png"
    save_picture(inside, 0)
    save_picture(tmp_path / "b.png", 1)
    (row.folder / "link.png").symlink_to(tmp_path / "b.png")
    assert {image_file(row, name) for name in ("a.png", "images\\a.png", str(inside))} == {inside}
    for name in ("../b.png", "..\\b.png", "link.png", str(tmp_path / "b.png")):
        with pytest.raises(DataError, match="outside the data folder"):
            image_file(row, name)
    with pytest.raises(DataError, match="never fetched"):
        image_file(row, "https://images.invalid/a.png")


def test_questions_about_one_image_stay_on_one_side_of_the_split(tmp_path: Path) -> None:
    names = [save_picture(tmp_path / f"{number}.png", number) for number in range(12)]
    rows = [Row("", tmp_path, {"image": name, "prompt": asked, "response": "2"}) for name in names for asked in "abc"]
    config = DataConfig(holdout=0.5)
    keyed = keyed_rows(Table(IMAGE_TEXT, (), rows, config))
    train, test = ({one.row["image"] for one in side} for side in hold_out(keyed, config, SplitRule()))
    assert len({one.given for one in keyed}) == len(rows)
    assert 0 < len(test) == len(names) - len(train) < len(names)


def test_the_order_of_a_records_images_does_not_decide_its_side(tmp_path: Path) -> None:
    names = [save_picture(tmp_path / f"{number}.png", number) for number in range(2)]
    rows = [Row("", tmp_path, {"images": each, "response": "2"}) for each in (names, names[::-1])]
    one, other = keyed_rows(Table(IMAGE_TEXT, (), rows, DataConfig()))
    assert one.images == other.images
    assert one.given != other.given


@pytest.mark.parametrize(
    ("values", "ignored"),
    [
        ({"image": "NULL", "images": ["patient7/a.png"]}, ()),
        ({"image": "patient9/thumbnail.png", "images": ["patient7/a.png"]}, ("image",)),
        ({"audio": "[ward] patient7/a.wav"}, ()),
    ],
)
def test_a_group_comes_from_the_file_that_the_model_reads(values: dict[str, Any], ignored: tuple[str, ...]) -> None:
    assert groups_of([Row("", Path(), values)], DataConfig(group_by="path", ignore_columns=ignored)) == ["patient7"]


def test_two_patients_in_a_record_are_found_beside_an_ignored_column() -> None:
    row = Row("", Path(), {"image": "logo.png", "images": ["patient7/a.png", "patient8/a.png"]})
    with pytest.raises(DataError, match="different persons"):
        check_one_group_each([row], DataConfig(group_by="path", ignore_columns=("image",)))


def test_opt_outs_count_the_records_that_they_cannot_reach(tmp_path: Path) -> None:
    (tmp_path / "out.txt").write_text("patient7\n")
    rows = [Row("", tmp_path, {"image": name, "prompt": "What?"}) for name in ("patient7/a.png", "patient8/a.png", "")]
    kept, _, counted = without_opt_outs(rows, [], DataConfig(group_by="path", opt_out=tmp_path / "out.txt"))
    assert kept == rows[1:]
    assert counted.endswith("records without an ID, which stay in: 1")


def test_a_patient_is_found_wherever_the_record_names_its_scans(tmp_path: Path) -> None:
    for patient in "ab":
        save_scan(tmp_path / f"{patient}.dcm", patient)
    config = DataConfig(group_by="dicom")
    records: list[dict[str, Any]] = [{"images": ["a.dcm", "a.dcm"]}, {"messages": chat([{**IMAGE, "path": "b.dcm"}])}]
    assert groups_of([Row("", tmp_path, values) for values in records], config) == ["a", "b"]
    with pytest.raises(DataError, match="different persons"):
        check_one_group_each([Row("", tmp_path, {"images": ["a.dcm", "b.dcm"]})], config)


@pytest.mark.parametrize("options", ['{"trust_remote_code": true}', '{"size": {"longest_edge": "x"}}', "[]", "{"])
def test_a_site_can_put_only_sizes_into_an_exports_code(options: str) -> None:
    with pytest.raises(InvalidRequest, match="processor_options"):
        check_preprocessing(Preprocessing(processor_options=options))
