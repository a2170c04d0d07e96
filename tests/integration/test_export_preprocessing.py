"""Every kind of export, loaded by its printed lines with stock libraries, reproduces the reported loss."""

import asyncio
import json
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from coordinators import config_of, observing, serving
from exporting import printed_lines
from PIL import Image
from tiny_models import save_bert, save_dinov2, tiny_llama, word_problems
from torch.nn.functional import cross_entropy

from raflora.cli.main import main
from raflora.cli.results.origin import read_origin
from raflora.common.reports.preprocessing import Preprocessing
from raflora.v1 import status_pb2 as pb
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state import egress

pytestmark = [pytest.mark.search, pytest.mark.torch]
Record = Mapping[str, Any]
WORDS = ("good", "bad", "film", "book", "very", "not", "a", "the")
TAGS = ("O", "B-THING", "I-THING")
ANSWERS = {"prompt_column": "question", "response_column": "answer", "replace_identifiers": False}


def texts(_: Path) -> list[Record]:
    drawn = random.Random(0)  # noqa: S311
    found = [drawn.choices(WORDS, k=14) for _ in range(40)]
    return [
        {"text": " ".join(words), "label": int("good" in words[:4]), "tokens": words}
        | {"tags": [TAGS[word in ("film", "book")] for word in words]}
        for words in found
    ]


def scans(folder: Path) -> list[Record]:
    """Write images of 12 bits, whose range the site measures."""
    generator = np.random.default_rng(0)
    for number in range(40):
        levels = generator.integers(0, 1000 + 3000 * (number % 2), size=(50, 60), dtype=np.uint16)
        Image.fromarray(levels).save(folder / f"{number}.png")
    return [{"image": str(folder / f"{number}.png"), "label": number % 2} for number in range(40)]


def class_losses(code: Mapping[str, Any], record: Record) -> torch.Tensor:
    inputs = code["encode"](Image.open(record["image"]) if "image" in record else record["text"])
    return cross_entropy(code["model"](**inputs).logits, torch.tensor([record["label"]]), reduction="none")


def tag_losses(code: Mapping[str, Any], record: Record) -> torch.Tensor:
    inputs = code["encode"](record["text"])
    logits = code["model"](**inputs).logits[inputs["attention_mask"].bool()]  # each word is one token
    return cross_entropy(logits, torch.tensor([TAGS.index(tag) for tag in record["tags"]]), reduction="none")


def answer_losses(code: Mapping[str, Any], record: Record) -> torch.Tensor:
    tokenizer = code["tokenizer"]
    prompt = code["encode"](record["question"])["input_ids"][0]
    answer = torch.tensor([*tokenizer(record["answer"], add_special_tokens=False)["input_ids"], tokenizer.eos_token_id])
    logits = code["model"](input_ids=torch.cat([prompt, answer])[None]).logits[0]
    return cross_entropy(logits[len(prompt) - 1 : -1], answer, reduction="none")


@dataclass(frozen=True)
class Case:
    task: str
    save: Callable[[Path], object]
    records: Callable[[Path], Sequence[Record]]
    losses: Callable[[Mapping[str, Any], Record], torch.Tensor]
    data: Mapping[str, Any]
    recorded: Mapping[str, Any] = field(default_factory=dict)
    labels: tuple[str, ...] = ()


def language(data: Mapping[str, Any], recorded: Mapping[str, Any]) -> Case:
    return Case("causal-lm", tiny_llama, lambda _: word_problems(40), answer_losses, {**ANSWERS, **data}, recorded)


SHORT = {"max_length": 8}
SMALL = {"image_size": 42}
TEMPLATE = {"prompt_template": "Q: {prompt}\nA: "}
CASES = {
    "texts": Case("sequence-classification", save_bert, texts, class_losses, SHORT, SHORT, ("no", "yes")),
    "entities": Case("token-classification", save_bert, texts, tag_losses, SHORT, SHORT, TAGS),
    "scans": Case(
        "image-classification", save_dinov2, scans, class_losses, SMALL, {"image_range": (0, 4095)}, ("no", "yes")
    ),
    "chat": language({}, {"prompt_format": "chat"}),
    "template": language(TEMPLATE, TEMPLATE),
}


def site(folder: Path, name: str, address: str, data: Mapping[str, Any], **more: Any) -> WorkerConfig:
    files = {split: str(folder / f"{split}.jsonl") for split in ("train", "test")}
    return WorkerConfig.model_validate(
        {"name": name, "rank": 4, "state_dir": folder / name, "coordinator": {"address": address}}
        | {"model": {"path": str(folder / "model"), "device": "cpu"}, "data": {**files, **data}, **more}
    )


def prepared(folder: Path, case: Case, num_sites: int) -> Any:
    """Write the model and the data, and return the coordinator's settings."""
    case.save(folder / "model")
    records = case.records(folder)
    for split, some in (("train", records[10:]), ("test", records[:10])):
        (folder / f"{split}.jsonl").write_text("\n".join(map(json.dumps, some)))
    return config_of(
        folder / "coordinator",
        model__task=case.task,
        model__labels=case.labels,
        model__prefer_chat=True,
        adapter__target_modules=["all-linear"],
        adapter__modules_to_save=["classifier"] if case.labels else [],
        adapter__global_rank=4,
        rounds__num_rounds=1,
        rounds__min_clients=num_sites,
        rounds__quorum=num_sites,
        rounds__evaluate_every=1,
        training__learning_rate=0.02,
        training__local_steps=20,
    )


def exported(capsys: pytest.CaptureFixture[str], *arguments: object) -> list[str]:
    capsys.readouterr()
    assert main(["export", *map(str, arguments)]) == 0
    return capsys.readouterr().out.splitlines()


@pytest.mark.nightly
@pytest.mark.parametrize("name", CASES)
async def test_an_export_reproduces_the_reported_loss(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    case = CASES[name]
    base = ("--model", tmp_path / "model")
    async with serving(prepared(tmp_path, case, 1)) as address, observing(address) as observer:
        uncalibrated = {"may_send_calibration": False}  # the reported loss is that without a temperature
        await work(site(tmp_path, "ada", address, case.data, policy=uncalibrated))
        status = (await observer.status.GetStatus(pb.GetStatusRequest())).status
        adapter = await asyncio.to_thread(exported, capsys, tmp_path / "adapter", "--coordinator", address, *base)
    merged = await asyncio.to_thread(
        exported, capsys, tmp_path / "merged", "--from", tmp_path / "adapter", "--merged", *base
    )

    tested = [json.loads(line) for line in (tmp_path / "test.jsonl").read_text().splitlines()]
    for lines in (adapter, merged):
        code: dict[str, Any] = {}
        exec("\n".join(printed_lines("\n".join(lines))), code)  # noqa: S102 - the printed code is under test
        with torch.no_grad():
            loss = float(torch.cat([case.losses(code, record) for record in tested]).mean())
        assert loss == pytest.approx(status.last_round.federated_metrics["eval_loss"], rel=1e-4, abs=1e-6)
    used = read_origin(tmp_path / "merged").preprocessing
    assert vars(used).items() >= case.recorded.items()
    assert read_origin(tmp_path / "ada/home").preprocessing == replace(used, prompt_parts=""), "a site knows its own"
    if "max_length" in case.recorded:
        assert code["tokenizer"].model_max_length == 8
    if "image_size" in case.data:
        assert code["processor"](Image.new("RGB", (60, 50)), return_tensors="pt")["pixel_values"].shape[-1] == 42


async def test_sites_that_differ_are_named_and_a_site_may_withhold_its_settings(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with serving(prepared(tmp_path, CASES["texts"], 3)) as address, observing(address) as observer:
        sites = [
            site(tmp_path, "ada", address, {"max_length": 8}, home="off"),
            site(tmp_path, "bob", address, {"max_length": 12, "max_examples": 9}, home="off"),
            site(tmp_path, "cyd", address, {"max_length": 10}, home="off", policy={"may_send_preprocessing": False}),
        ]
        await asyncio.gather(*map(work, sites))
        logged = "".join(capsys.readouterr())
        status = (await observer.status.GetStatus(pb.GetStatusRequest())).status
        lines = await asyncio.to_thread(exported, capsys, tmp_path / "adapter", "--coordinator", address)
    assert "data.max_length differs between this site and" in logged
    assert any("data.max_length differs between" in each and "cyd" not in each for each in status.warnings)
    assert any(line.startswith("warning: the sites differ in data.max_length") for line in lines)
    assert read_origin(tmp_path / "adapter").preprocessing == Preprocessing(max_length=8)
    ada, _, cyd = (egress.read_entries(one.state_dir)[0][0]["words"] for one in sites)
    assert ("preprocessing settings max_length 8" in ada, "preprocessing settings" in cyd) == (True, False)
