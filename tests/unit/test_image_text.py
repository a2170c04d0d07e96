"""Vision-language models of five families, against their own processors in stock transformers."""

import io
import json
import shutil
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from fnmatch import fnmatch
from functools import cache, cached_property
from pathlib import Path
from typing import Any

import pytest
import torch
from datasets import Dataset
from exporting import printed_lines
from origins import ORIGIN
from peft import AutoPeftModel
from PIL import Image
from published_models import CHAT
from tiny_models import PLAN, random_adapter
from vision_models import FAMILIES, save_picture, save_scan, save_vision_model

from raflora import load
from raflora.cli.main import main
from raflora.cli.planning.checkpoint_shapes import estimate_shapes
from raflora.cli.setup.init import proposed_settings
from raflora.cli.setup.init_options import ModelOptions, UpdateOptions
from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.settings import load_settings
from raflora.common.tasks import IMAGE_TEXT
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.adapter_files.model_record import write_origin
from raflora.worker.adapter_files.peft_format import write_peft_folder
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import load_data
from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.dp.training import train_with_dp_sgd
from raflora.worker.trainer.dry_run import longest_example
from raflora.worker.trainer.measuring import evaluation
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model, read_adapter, write_adapter
from raflora.worker.trainer.model.base_model import resolve_folder
from raflora.worker.trainer.model.shapes import shapes_of
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer.tasks.vision.processor import _without_video
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import CHOICE, GENERATION, EvaluationPlan, ModelOrder, Privacy

pytestmark = pytest.mark.torch
ORDER = ModelOrder(IMAGE_TEXT, (), ("all-linear",), (), 4, 0)
PACE = evaluation.EvaluationOptions(None, lambda *_: None)
SIZES = {"qwen3_vl": 16, "idefics3": 8}
RECORDS: list[dict[str, Any]] = [
    {"images": ["a.png"], "prompt": "How many?", "response": "books"},
    {"images": [], "prompt": "How many coins does Ada have?", "response": "more coins"},
    {"images": ["b.png", "a.png"], "prompt": "", "response": "apples"},
    {"images": ["b.png"], "prompt": "How many?", "response": "coins"},
]


def only(*families: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("site", families, indirect=True)


@dataclass(frozen=True)
class Site:
    family: str
    folder: Path
    model_settings: dict[str, Any] = field(default_factory=dict)

    @cached_property
    def model(self) -> AdaptedModel:
        return load_model(ModelConfig(path=str(self.folder / "model"), device="cpu", **self.model_settings), ORDER)

    def read(self, records: Any = RECORDS, **settings: Any) -> Any:
        file = self.folder / "data.jsonl"
        file.write_text("".join(json.dumps(record) + "\n" for record in records))
        config = DataConfig(**{"train": str(file), "test": str(file), "max_length": 400, **settings})
        preparation = self.model.task.prepare(self.model.folder, self.model.base, (), config)
        data = load_data(config, preparation, seed=0, offline=True, task=IMAGE_TEXT)
        return evaluation.TestData(data, preparation, config, 0)

    def images(self, record: Any) -> list[Image.Image]:
        return [Image.open(io.BytesIO((self.folder / name).read_bytes())) for name in record["images"]]

    def export(self, **settings: Any) -> str:
        drawn = random_adapter(self.model.spec, 4).modules
        adapter = Adapter({name: Factors(f.lora_A / 4, f.lora_B / 4) for name, f in drawn.items()}, {})
        write_adapter(self.model, adapter, scaling=1.0)
        folder = self.folder / "export"
        write_peft_folder(folder, adapter, scaling=1.0, base_model="model", task=IMAGE_TEXT, modules_to_save=())
        origin = replace(ORIGIN, task=IMAGE_TEXT, labels=(), modules=tuple(drawn), modules_to_save=(), asked=CHAT)
        used = self.read(image_size=SIZES.get(self.family), **settings).data.preprocessing
        write_origin(
            folder,
            replace(origin, base_model="model", base_model_digest=self.model.base_model_digest, preprocessing=used),
        )
        return str(folder)


@pytest.fixture(scope="module")
def saved_model(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """A family's model, which is built once. Tests change its files, so each gets a copy."""
    return cache(lambda family: save_vision_model(tmp_path_factory.mktemp(family), family))


@pytest.fixture(params=FAMILIES)
def site(
    request: pytest.FixtureRequest, saved_model: Callable[[str], Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Site:
    monkeypatch.chdir(tmp_path)
    save_picture(tmp_path / "a.png", 0)
    save_picture(tmp_path / "b.png", 1, (16, 40))
    shutil.copytree(saved_model(request.param), tmp_path / "model")
    return Site(request.param, tmp_path)


def test_an_example_is_the_stock_prompt_and_only_its_answer_is_trained(site: Site) -> None:
    found = site.read()
    stock = _without_video(site.model.folder, {})
    for record, example in zip(RECORDS, found.data.train, strict=True):
        parts = [{"type": "image", "image": image} for image in site.images(record)]
        parts += [{"type": "text", "text": record["prompt"]}] if record["prompt"] else []
        options = {"add_generation_prompt": True, "tokenize": True, "return_dict": True, "return_tensors": "pt"}
        expected = stock.apply_chat_template([{"role": "user", "content": parts}], **options)
        batch = found.preparation.collator([example])
        assert batch.keys() == {*expected, "labels"}
        for name, value in expected.items():
            assert torch.equal(batch[name][..., : value.shape[-1]], value), name
        length = expected["input_ids"].shape[1]
        assert set(example["labels"][:length]) == {-100}
        assert stock.decode(example["labels"][length:]).strip() == record["response"] + "</s>"


def test_a_record_has_the_same_loss_in_a_mixed_batch_as_alone(site: Site) -> None:
    found = site.read()
    examples = list(found.data.train)

    def losses(some: list[Any]) -> list[float]:
        return site.model.task.example_losses(site.model.live.eval(), found.preparation.collator(some)).tolist()

    assert losses(examples) == pytest.approx([losses([one])[0] for one in examples], rel=1e-4)
    assert "1 of 4 training records: there is no image" in found.data.notes[0]


@pytest.mark.parametrize("mode", ["checkpointing", "4bit", "private", "probe"])
def test_the_language_model_and_the_projector_learn_and_the_tower_is_frozen(site: Site, mode: str) -> None:
    changes = {"gradient_checkpointing": mode == "checkpointing", "quantization": "4bit" if mode == "4bit" else "none"}
    site = replace(site, model_settings=changes)
    model = site.model
    found = site.read()
    examples = [longest_example(model, 100, found.preparation)] * 4 if mode == "probe" else found.data.train
    tower = next(layer for name, layer in model.base.named_modules() if "vis" in name and name.endswith("fc1"))
    has_gradient = set()
    tower.register_forward_hook(lambda _, __, output: has_gradient.add(output.requires_grad))
    options: Any = {
        "collator": found.preparation.collator,
        "options": TrainingOptions(memory_batch=1),
        "report": PACE.report,
    }
    if mode == "private":
        train_with_dp_sgd(model, examples, PLAN, privacy=Privacy(1e-9, 1.0, 1.0, 1), **options)
    else:
        train(model, examples, replace(PLAN, batch_size=4, local_steps=1), **options)
    learned = [name for name, factors in read_adapter(model).modules.items() if factors.lora_B.any()]
    assert (
        len(learned)
        == 2 * 7 + {"gemma3": 0, "qwen3_vl": 4, "llava": 2, "llava_onevision": 2, "idefics3": 1}[site.family]
    )
    assert has_gradient == {False}
    assert type(tower) is torch.nn.Linear


@only("llava")
def test_a_target_reaches_the_tower_only_by_naming_it(site: Site) -> None:
    for target, part in (("q_proj", "language_model"), ("vision_tower.*", "vision_tower")):
        spec = shapes_of(ModelConfig(path=str(site.model.folder)), replace(ORDER, target_modules=(target,))).spec
        assert {module.name.split(".")[1] for module in spec.modules} == {part}


def test_a_plan_finds_the_layers_without_torch_and_counts_image_tokens(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = proposed_settings(ModelOptions("model", IMAGE_TEXT), UpdateOptions())
    spec, base = estimate_shapes(load_settings(CoordinatorConfig, None, given=settings), "model")
    built = shapes_of(ModelConfig(path="model"), ORDER)
    assert (len(spec.modules), base.linear_parameters) == (len(built.spec.modules), built.base["linear_parameters"])
    assert main(["plan", "--model", "model", "--task", IMAGE_TEXT, "--sites", "4x3", "--format", "json"]) == 0
    count = {"gemma3": 10, "qwen3_vl": 16, "llava": 4}.get(site.family, "")
    assert f"{count} of an example's 2,048 tokens" in capsys.readouterr().out


def test_a_plan_caches_no_index_that_would_pass_for_downloaded_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    fetched: list[str] = []

    def download(*_: str, ignore_patterns: list[str], **__: Any) -> str:
        files = ["config.json", "model.safetensors.index.json", "model-00001-of-00002.safetensors"]
        fetched.extend(name for name in files if not any(fnmatch(name, pattern) for pattern in ignore_patterns))
        return "."

    monkeypatch.setattr("raflora.worker.trainer.model.base_model.snapshot_download", download)
    resolve_folder(ModelConfig(path="some/model", offline=True), with_weights=False)
    assert fetched == ["config.json"]


@only("llava_onevision")
def test_an_image_has_tiles_only_until_a_later_turn_adds_another(site: Site) -> None:
    turns = [{"role": "user", "content": "<image>"}, {"role": "assistant", "content": "books"}]
    found = site.read([{"images": ["a.png", "b.png"], "messages": turns * 2}])
    batch = found.preparation.collator(list(found.data.train))
    assert batch["batch_num_images"].tolist() == [1, 2]
    assert site.model.task.example_losses(site.model.live, batch).isfinite().all()
    prompt = found.preparation.prompt(found.data.test_rows[0])
    prompt.append(site.model.base.config.image_token_id)
    with pytest.raises(DataError, match=r"line 1: .* these 2 images 10 tokens together, but 11"):
        found.preparation.tokens.check_images(prompt)


@only("gemma3", "qwen3_vl", "llava", "idefics3")
def test_truncation_never_divides_an_image(site: Site) -> None:
    turns = [{"role": "user", "content": "<image>"}, {"role": "assistant", "content": "books"}]
    single = {"images": ["a.png"], "messages": turns}
    both = {"images": ["a.png", "b.png"], "messages": turns * 2}
    many = {"images": ["a.png"] * 9, "messages": [{"role": "user", "content": "How many?"}, turns[1]]}
    first, *_, whole = site.read([single, both]).data.train
    ids = whole["input_ids"]
    inside = max(place for place, token in enumerate(ids) if token == site.model.base.config.image_token_id)
    found = site.read([single, both, many], max_length=inside)
    _, cut = found.data.train
    assert cut["input_ids"] == first["input_ids"]
    assert torch.equal(cut["pixel_values"], first["pixel_values"])
    assert "1 of 3 training records: left out" in str(found.data.notes)
    assert "1 of 3 training records: the end is cut off" in str(found.data.notes)
    assert evaluation.evaluate_by(EvaluationPlan(GENERATION, max_new_tokens=2), site.model, found, PACE)[0] == 1
    with pytest.raises(DataError, match=r"raise data\.max_length"):
        site.read([many], max_length=inside)


@only("qwen3_vl")
def test_unusable_records_and_settings_are_named_before_training(site: Site) -> None:
    save_picture(site.folder / "thin.png", 0, (900, 2))
    Path("cut.png").write_bytes(Path("a.png").read_bytes()[:-100])
    cases: list[tuple[Any, Any, str]] = [
        ({"images": ["thin.png"]}, {}, "line 1: image 1 has 900 x 2 pixels"),
        ({"images": ["cut.png"]}, {}, "line 1: image 1 cannot be decoded"),
        ({"response": "<|image_pad|>"}, {}, "reserves for media"),
        ({}, {"packing": True}, "cannot be packed"),
        ({}, {"image_column": "scan"}, "'scan' does not exist"),
    ]
    for changes, settings, message in cases:
        with pytest.raises(DataError, match=message):
            site.read([RECORDS[0] | changes], **settings)
    assert len(site.read([RECORDS[0] | {"response": "HTML has <video> and <audio>."}]).data.train) == 1
    Path("model/chat_template.json").write_text(json.dumps({"chat_template": "{{ messages[-1].content }}"}))
    with pytest.raises(ModelError, match="renders 0 of 1 image"):
        site.read()


def test_a_site_bounds_the_resolution_or_learns_that_it_is_fixed(site: Site) -> None:
    if site.family not in SIZES:
        with pytest.raises(ModelError, match="cannot be set"):
            site.read(image_size=32)
        return
    examples = (site.read(image_size=size).data.train[0] for size in (None, SIZES[site.family]))
    counts = [example["input_ids"].count(site.model.base.config.image_token_id) for example in examples]
    assert counts == {"qwen3_vl": [6, 2], "idefics3": [20, 1]}[site.family]


@only("llava")
def test_parquet_and_an_image_folder_give_the_same_examples(site: Site) -> None:
    expected = site.read(RECORDS[:1]).data.train[0]
    texts = {"prompt": "How many?", "response": "books"}
    Dataset.from_list([{**texts, "images": site.images(RECORDS[0])}]).to_parquet("packed/train.parquet")
    name = save_picture(Path("folder/train/a.png"), 0)
    Path("folder/train/metadata.jsonl").write_text(json.dumps({**texts, "file_name": name}))
    for source in ("packed/train.parquet", "packed", "folder"):
        (example,) = site.read(train=source, test=source, test_split="train").data.train
        assert example["input_ids"] == expected["input_ids"]
        assert torch.equal(example["pixel_values"], expected["pixel_values"])


@only("llava")
def test_scans_share_a_range_and_their_patients_can_opt_out(site: Site) -> None:
    records = [{"images": [save_scan(Path(f"{n}.dcm"), f"p{n}", 1000 * n)], "response": "books"} for n in (1, 2, 9)]
    Path("out.txt").write_text("p9\n")
    data = site.read(records, group_by="dicom", opt_out=Path("out.txt")).data
    darker, brighter = (example["pixel_values"].mean() for example in data.train)
    assert darker < brighter
    assert 2000 <= data.preprocessing.image_range[1] < 9000


@only("llava")
def test_generation_and_choice_see_the_images(site: Site) -> None:
    found = site.read([RECORDS[n] | {"choices": ["books", "coins"], "answer": RECORDS[n]["response"]} for n in (0, 3)])
    plan = replace(PLAN, batch_size=2, local_steps=60, learning_rate=1e-2)
    train(site.model, found.data.train, plan, collator=found.preparation.collator, report=PACE.report)
    for method, metric in ((GENERATION, "exact_match"), (CHOICE, "accuracy")):
        how = EvaluationPlan(method, max_new_tokens=8, match="exact")
        assert evaluation.evaluate_by(how, site.model, found, PACE)[1][metric] == 1


@pytest.mark.parametrize("flags", [(), ("--merged",)])
def test_an_export_answers_in_stock_transformers_as_in_predict(
    site: Site, flags: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    source = site.export(prompt_template="Describe.")
    capsys.readouterr()
    assert main(["export", "out", "--from", source, "--model", "model", *flags]) == 0
    code = "\n".join(printed_lines(capsys.readouterr().out))
    if site.family in ("qwen3_vl", "llava_onevision"):  # their AutoProcessor needs torchvision, for videos
        code = code.replace("AutoProcessor.from_pretrained", "without_video")
    stock: dict[str, Any] = {"without_video": lambda folder, **options: _without_video(folder, options)}
    config = Path("out/config.json" if flags else "model/config.json")  # published checkpoints have half precision
    saved = config.read_text()
    config.write_text(saved.replace('"float32"', '"bfloat16"'))
    exec(code, stock)  # noqa: S102
    config.write_text(saved)
    assert stock["model"].dtype == torch.float32
    expected = []
    for record in RECORDS:
        inputs = stock["encode"](record["prompt"], *site.images(record))
        tokens = stock["model"].generate(**inputs, max_new_tokens=6)[0, inputs["input_ids"].shape[1] :]
        expected.append(stock["processor"].decode(tokens, skip_special_tokens=True))
    assert main(["predict", "out", "data.jsonl", "--out", "out.jsonl", "--max-new-tokens", "6"]) == 0
    assert [json.loads(line)["prediction"] for line in Path("out.jsonl").read_bytes().splitlines()] == expected
    assert expected[0] != expected[3]  # which differ only in their image
    if not flags:
        assert type(AutoPeftModel.from_pretrained("out").get_base_model()) is type(site.model.base)


@only("gemma3")
@pytest.mark.parametrize("template", ["{prompt}", "Describe.", "{prompt} Be brief."])
def test_chat_and_python_and_a_comparison_take_images(
    site: Site, template: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    export = site.export(prompt_template=template)
    model = load(export, max_new_tokens=6)
    asked = model.predict({"image": site.images(RECORDS[0])[0], "question": "How many?"}).text
    assert model.predict({"image": "a.png", "text": "How many?"}).text == asked
    with pytest.raises(DataError, match="would not see 'context'"):
        model.predict({"image": "a.png", "question": "How many?", "context": "A field."})
    with pytest.raises(DataError, match="cannot be read"):
        model.predict("missing.png")
    described = model.predict("b.png").text
    short = ["--max-new-tokens", "6"]
    assert main(["predict", export, "data.jsonl", "--compare", "--out", "page.html", *short]) == 0
    assert "[a.png] How many?" in Path("page.html").read_text()
    monkeypatch.chdir("model")
    monkeypatch.setattr("sys.stdin", io.StringIO("How many?\nWhy?\n/clear\n/image ../b.png\n/send\n"))
    capsys.readouterr()
    assert main(["chat", export, "--image", "../a.png", "--format", "json", *short]) == 0
    assert [json.loads(line)["text"] for line in capsys.readouterr().out.splitlines()][::2] == [asked, described]


@only("llava")
def test_a_record_that_only_the_model_refuses_is_named_at_the_start(site: Site) -> None:
    site.model.base.config.vision_feature_select_strategy = "full"  # one feature more than the processor expects
    with pytest.raises(DataError, match="line 1: the model fails on this record"):
        site.read()
