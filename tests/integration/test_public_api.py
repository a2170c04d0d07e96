"""The docstrings of the public API: they are complete, and their examples run against a real coordinator."""

import doctest
import inspect
import re
import sys
from collections.abc import Callable
from dataclasses import fields, is_dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import structlog
import torch
from coordinators import serving
from own_sites import EXAMPLES, Tiny, beside, custom_federation, fit, site_file, take_part
from own_trainer import HEAD, trainer_of
from peft import LoraConfig, get_peft_model
from random_exports import exported
from tiny_models import MOODS, save_bert
from transformers import PrinterCallback

import raflora
from raflora.common.reports.preprocessing import Preprocessing

pytestmark = [pytest.mark.search, pytest.mark.torch]

RANK = 4


def public_objects() -> dict[str, Any]:
    """Return the names in `raflora.__all__` and the public methods and properties of its classes."""
    objects = {name: getattr(raflora, name) for name in raflora.__all__}
    members = {
        f"{name}.{member}": value
        for name, owner in objects.items()
        if inspect.isclass(owner)
        for member, value in vars(owner).items()
        if not member.startswith("_") and (inspect.isfunction(value) or isinstance(value, property))
    }
    return objects | members


def docstring(name: str) -> str:
    return inspect.cleandoc(PUBLIC[name].__doc__ or "")


def section(name: str, title: str) -> str:
    """Return the body of a Google-style docstring section, or an empty string if there is none."""
    found = re.search(rf"^{title}:\n((?: {{4}}.*\n?|\n)+)", docstring(name), re.MULTILINE)
    return found[1] if found else ""


def entries(name: str, title: str) -> list[str]:
    """Return the names that an Args, Attributes or Raises section lists."""
    return re.findall(r"^ {4}(\w+)(?: \(.*?\))?: ", section(name, title), re.MULTILINE)


def with_examples(*owners: str) -> list[str]:
    """Return those of these public names and their members whose docstrings contain an example."""
    return [name for name in PUBLIC if name.partition(".")[0] in owners and ">>>" in docstring(name)]


def run_example(name: str, **names: Any) -> None:
    """Run a docstring's examples with the names that its text introduces."""
    test = doctest.DocTestParser().get_doctest(docstring(name), {"raflora": raflora, **names}, name, None, 0)
    assert not any(example.options.get(doctest.SKIP) for example in test.examples)
    report: list[str] = []
    results = doctest.DocTestRunner(verbose=False).run(test, out=report.append)
    assert results.attempted
    assert not results.failed, "".join(report)


PUBLIC = public_objects()
FUNCTIONS = [name for name, value in PUBLIC.items() if inspect.isfunction(value)]
CLASSES = [name for name, value in PUBLIC.items() if inspect.isclass(value)]

OFFLINE = with_examples("merge", "AdapterState", "MergedAdapter", "MergeReport", "errors")
WITH_A_LOOP = with_examples("join", "Site", "Round")
WITH_A_TRAINER = with_examples("federate")
AFTER_TRAINING = with_examples("status", "Status")
WITH_AN_EXPORT = with_examples("load", "Predictor", "Prediction", "Entity")


@pytest.fixture(autouse=True)
def _in_a_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture(autouse=True)
def _logs_to_stderr() -> None:
    """Keep the in-process coordinator's log out of stdout, which doctest compares with the expected output."""
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.__stderr__))


@pytest.mark.parametrize("name", FUNCTIONS + CLASSES)
def test_every_function_and_class_has_an_example(name: str) -> None:
    assert ">>>" in section(name, "Examples")


def test_every_example_is_run_by_a_test() -> None:
    tested = OFFLINE + WITH_A_LOOP + WITH_A_TRAINER + AFTER_TRAINING + WITH_AN_EXPORT
    assert sorted(tested) == sorted(with_examples(*raflora.__all__))


@pytest.mark.parametrize("name", PUBLIC)
def test_every_name_has_a_docstring(name: str) -> None:
    assert docstring(name)


@pytest.mark.parametrize("name", FUNCTIONS)
def test_a_function_documents_its_parameters_and_its_result(name: str) -> None:
    signature = inspect.signature(PUBLIC[name])
    assert entries(name, "Args") == [parameter for parameter in signature.parameters if parameter != "self"]
    assert bool(section(name, "Returns")) == (signature.return_annotation is not None)


@pytest.mark.parametrize("name", [name for name in CLASSES if is_dataclass(PUBLIC[name])])
def test_a_data_class_documents_its_fields(name: str) -> None:
    assert entries(name, "Attributes") == [field.name for field in fields(PUBLIC[name]) if field.name[0] != "_"]


def test_every_documented_error_can_be_imported() -> None:
    documented = {error for name in PUBLIC for error in entries(name, "Raises")}
    assert documented - vars(raflora.errors).keys() == {"OSError"}


def saved_adapter(folder: str, rank: int) -> Any:
    config = LoraConfig(r=rank, lora_alpha=16, target_modules=["0"], init_lora_weights=False)
    model = get_peft_model(base_model(), config)
    model.save_pretrained(folder)
    return model


def base_model() -> Any:
    return torch.nn.Sequential(torch.nn.Linear(16, 16))


@pytest.mark.parametrize("name", OFFLINE)
def test_the_examples_without_a_coordinator_run(name: str) -> None:
    peft_model = saved_adapter("clinic-a/adapter", rank=8)
    saved_adapter("clinic-b/adapter", rank=4)
    run_example(name, peft_model=peft_model, base_model=base_model())


def test_the_examples_with_an_export_run(tmp_path: Path) -> None:
    for folder, task, labels in ((tmp_path, "sequence", MOODS), (tmp_path / "ner", "token", ("O", "B-A", "I-A"))):
        save_bert(folder / "base")
        exported(folder, f"{task}-classification", labels, Preprocessing(max_length=8))
    (tmp_path / "reviews.csv").write_text("text\na good film\n")
    for name in WITH_AN_EXPORT:
        run_example(name)


def train_step(model: torch.nn.Module, plan: Any) -> float:
    return fit(model, replace(plan, local_steps=1), seed=0)


async def in_a_federation(folder: Path, call: Callable[[], Any], **settings: Any) -> None:
    async with serving(custom_federation(folder, rounds__min_clients=1, **settings)) as address:
        site_file(folder, "worker", address, RANK)
        await beside(call)


@pytest.mark.nightly
@pytest.mark.parametrize("name", WITH_A_LOOP)
async def test_the_examples_with_a_training_loop_run(name: str, tmp_path: Path) -> None:
    names = {"model": Tiny(), "dataset": range(EXAMPLES), "train": partial(fit, seed=0), "train_step": train_step}
    await in_a_federation(tmp_path, partial(run_example, name, **names))


@pytest.mark.parametrize("name", WITH_A_TRAINER)
async def test_the_examples_with_a_trainer_run(name: str, tmp_path: Path) -> None:
    trainer = trainer_of(save_bert(tmp_path / "base"), tmp_path / "out")
    trainer.remove_callback(PrinterCallback)  # it prints timings, which differ between runs
    await in_a_federation(tmp_path, partial(run_example, name, trainer=trainer), adapter=HEAD)
    assert (tmp_path / "adapter/adapter_model.safetensors").is_file()


async def test_the_examples_with_a_finished_federation_run(tmp_path: Path) -> None:
    async with serving(custom_federation(tmp_path, rounds__min_clients=1, rounds__evaluate_every=1)) as address:
        settings = site_file(tmp_path, "worker", address, RANK)
        await beside(partial(take_part, settings, 0, Tiny(), evaluate=lambda: {"accuracy": 0.75}, num_test_examples=4))
        for name in AFTER_TRAINING:
            await beside(partial(run_example, name, address=address))
