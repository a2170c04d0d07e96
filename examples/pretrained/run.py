"""Fine-tune a pretrained model at five sites on this machine, each with different data and a different LoRA rank.

    python run.py {pictures,texts,entities,json} --data FOLDER [--out runs/TASK]

See docs/how-to/datasets.md for how to prepare FOLDER. The script writes the adapter as a PEFT folder, the plot
result.png, and the settings of the coordinator and the sites to OUT. You can edit the settings and run them again with
`raflora local`. At the end, the script prints a few predictions from before and after fine-tuning.
"""

import argparse
import json
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from zipfile import ZipFile

from raflora.simulation.data.partition import dirichlet_partition

RANKS = (4, 8, 16, 32, 64)
PATIENCE_SECONDS = 5.0
SEED, ALPHA, SHOWN = 0, 0.5, 5
PIXELS = 98
PRODUCTS = (  # the linear projections of a LLaMA layer
    *(f"self_attn.{name}_proj" for name in "qkvo"),
    *(f"mlp.{name}_proj" for name in ("gate", "up", "down")),
)
Record = dict[str, Any]


@dataclass(frozen=True)
class Task:
    """The model, data and training settings of one task."""

    kind: str  # model.task in federation.toml
    model: str
    layers: tuple[str, ...]  # LoRA targets in the last layers only, so that earlier layers run once per record
    heads: tuple[str, ...]  # new modules that are fully trained
    answer: str  # the target column
    divided_by: str  # the column whose distribution differs between sites
    records: int
    data: Mapping[str, object]  # the sites' [data] settings
    training: Mapping[str, object]
    most_values: int = 0  # the maximum number of slot values in an answer; 0 for no limit
    asked: Mapping[str, Any] = field(default_factory=dict)  # arguments for the transformers pipeline


TASKS = {
    "pictures": Task(
        kind="image-classification",
        model="facebook/dinov2-small",
        layers=("11.attention.q_proj", "11.attention.v_proj"),
        heads=("classifier",),
        answer="label",
        divided_by="label",
        records=1500,
        data={"image_size": PIXELS},
        training={"learning_rate": 5e-3, "local_steps": 10, "batch_size": 16},
        asked={"top_k": 1},
    ),
    "texts": Task(
        kind="sequence-classification",
        model="distilbert/distilbert-base-uncased",
        layers=("5.attention.q_lin", "5.attention.v_lin"),
        heads=("pre_classifier", "classifier"),
        answer="intent",
        divided_by="intent",
        records=1500,
        data={"label_column": "intent", "max_length": 64},
        training={"learning_rate": 2e-3, "local_steps": 10, "batch_size": 16},
    ),
    "entities": Task(
        kind="token-classification",
        model="distilbert/distilbert-base-uncased",
        layers=("5.attention.q_lin", "5.attention.v_lin"),
        heads=("classifier",),
        answer="slots",
        divided_by="intent",
        records=2500,
        data={"spans_column": "entities", "max_length": 64},
        training={"learning_rate": 1e-2, "local_steps": 20, "batch_size": 16},
        asked={"aggregation_strategy": "first"},
    ),
    "json": Task(
        kind="causal-lm",
        model="HuggingFaceTB/SmolLM2-135M-Instruct",
        layers=tuple(f"{layer}.{name}" for layer in range(26, 30) for name in PRODUCTS),
        heads=(),
        answer="slots",
        divided_by="intent",
        records=800,
        most_values=2,
        data={"prompt_column": "text", "response_column": "slots", "prompt_template": "{prompt}\n", "max_length": 96},
        training={"learning_rate": 5e-3, "local_steps": 10, "batch_size": 8},
        asked={"max_new_tokens": 48, "do_sample": False, "return_full_text": False},
    ),
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Prepare the data and settings, run the federation and show the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=TASKS, help="the task to fine-tune for")
    parser.add_argument("--data", type=Path, required=True, help="a folder with cifar10/images.zip or snips/")
    parser.add_argument("--out", type=Path, help="the output folder, which must not exist (default: runs/TASK)")
    parser.add_argument("--rounds", type=int, default=8, help="the number of rounds (default: %(default)s)")
    parser.add_argument("--model", help="a different base model with the same layers: a folder or a Hub ID")
    args = parser.parse_args(arguments)
    task, out = TASKS[args.task], args.out or Path("runs") / args.task
    task = replace(task, model=args.model or task.model)
    if out.exists():
        parser.error(f"{out} already exists; choose a new folder with --out")
    required = args.data / ("cifar10/images.zip" if args.task == "pictures" else "snips/train.jsonl")
    if not required.is_file():
        parser.error(f"{required} does not exist; see docs/how-to/datasets.md for how to create it")
    train, test = (list(records_of(task, args.data, part)) for part in ("train", "test"))
    labels = labels_of(task, train)
    write_sites(out, task, train[:: max(1, len(train) // task.records)])
    write_federation(out, task, labels, args.rounds)
    scores, sites = federate(out)
    draw(out / "result.png", args.task, scores, sites)
    show_answers(task, labels, out / "adapter", test[:: max(1, len(test) // SHOWN)][:SHOWN])
    print(f"\nPlot: {out}/result.png")
    print(f"To run again with edited settings: raflora local {out}/federation.toml {out}/site-*.toml")
    return 0


def records_of(task: Task, folder: Path, part: str) -> Iterator[Record]:
    """Yield the records of a split, with image files as bytes."""
    if task.kind != "image-classification":
        lines = (folder / "snips" / f"{part}.jsonl").read_text(encoding="utf-8").splitlines()
        most = task.most_values
        yield from (record for record in map(json.loads, lines) if not most or 0 < len(record["slots"]) <= most)
        return
    with ZipFile(folder / "cifar10" / "images.zip") as file:
        for name in sorted(file.namelist()):
            if name.startswith(f"{part}/") and name.endswith(".jpg"):
                yield {"image": file.read(name), "label": name.split("/")[1]}


def labels_of(task: Task, train: Sequence[Record]) -> list[str]:
    """Return the class names, the BIO tags for NER, or an empty list for a language model."""
    if task.kind == "causal-lm":
        return []
    if task.kind != "token-classification":
        return sorted({record[task.answer] for record in train})
    kinds = sorted({span["label"] for record in train for span in record["entities"]})
    return ["O", *(f"{letter}-{kind}" for kind in kinds for letter in "BI")]


def write_sites(out: Path, task: Task, records: Sequence[Record]) -> None:
    """Split the records among the sites, and write each site's data and worker settings."""
    names = sorted({record[task.divided_by] for record in records})
    parts = dirichlet_partition(
        [names.index(record[task.divided_by]) for record in records], len(RANKS), alpha=ALPHA, seed=SEED, at_least=50
    )
    for number, (rank, part) in enumerate(zip(RANKS, parts, strict=True), start=1):
        site = out / f"site-{number}"
        own = [records[index] for index in part]
        if task.kind == "image-classification":
            for index, record in enumerate(own):
                path = site / record["label"] / f"{index}.jpg"
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(record["image"])
        else:
            site.mkdir(parents=True)
            (site / "train.jsonl").write_text("".join(json.dumps(record) + "\n" for record in own), encoding="utf-8")
        train = site if task.kind == "image-classification" else site / "train.jsonl"
        # Turn off personalization, which would double the run time.
        top = {"name": site.name, "rank": rank, "state_dir": f"{site}/state", "threads": 1, "home": "off"}
        sections = {
            "coordinator": {"address": "127.0.0.1:7070"},
            "model": {"path": task.model, "keep_frozen": True},
            "data": {"train": str(train), "holdout": 0.2, **task.data},
        }
        (out / f"{site.name}.toml").write_text(toml_of(top, sections), encoding="utf-8")


def write_federation(out: Path, task: Task, labels: Sequence[str], rounds: int) -> None:
    """Write the coordinator's settings."""
    sections = {
        "server": {"listen": "127.0.0.1:7070"},
        "model": {"base_model": task.model, "task": task.kind, "labels": list(labels)},
        "adapter": {
            "target_modules": list(task.layers),
            "modules_to_save": list(task.heads),
            "global_rank": max(RANKS),
            "download": "whole",
        },
        "rounds": {"num_rounds": rounds, "min_clients": len(RANKS), "evaluate_every": 1},
        "aggregation": {"shrinkage": "sqrt-share"},
        "training": task.training,
        "evaluation": {"method": "loss"},
    }
    (out / "federation.toml").write_text(toml_of({"name": out.name, "state_dir": f"{out}/state"}, sections))


def toml_of(top: Mapping[str, object], sections: Mapping[str, Mapping[str, object]]) -> str:
    """Format settings as TOML, which writes strings, numbers and lists as JSON does."""
    lines = [f"{key} = {json.dumps(value)}" for key, value in top.items()]
    for name, values in sections.items():
        lines += ["", f"[{name}]", *(f"{key} = {json.dumps(value)}" for key, value in values.items())]
    return "\n".join(lines) + "\n"


def federate(out: Path) -> tuple[dict[int, float], list[Record]]:
    """Run the federation. Return each round's score (a percentage or a loss) and each site's final results."""
    command = [sys.executable, "-m", "raflora.cli.main", "local", f"{out}/federation.toml"]
    command += [*map(str, sorted(out.glob("site-*.toml"))), "--logs", f"{out}/logs", "--export-to", f"{out}/adapter"]
    with subprocess.Popen([*command, "--format", "json"], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as running:
        assert running.stdout is not None  # noqa: S101 # for mypy
        assert running.stderr is not None  # noqa: S101
        scores = {}
        try:
            for line in running.stderr:
                print(line.decode(), end="", flush=True)
                if found := re.match(r"round +(\d+)/.*?  (?:accuracy|f1|loss) ([\d.]+)", line.decode()):
                    scores[int(found[1])] = float(found[2])
            output = running.stdout.read()
        except KeyboardInterrupt:
            with suppress(subprocess.TimeoutExpired):
                running.wait(PATIENCE_SECONDS)  # in a terminal, the subprocess has also received Ctrl-C
            running.terminate()
            raise SystemExit(130) from None
    if running.returncode:
        raise SystemExit(running.returncode)
    return scores, json.loads(output)["sites"]


def draw(path: Path, title: str, scores: Mapping[int, float], sites: Sequence[Record]) -> None:
    """Plot the overall score per round and each site's final score."""
    from matplotlib.figure import Figure  # noqa: PLC0415 - slow to import

    measure = next(name for name in ("accuracy", "f1", "whole_answers") if name in sites[0]["metrics"])
    figure = Figure(figsize=(9, 3.5), layout="constrained")
    left, right = figure.subplots(1, 2)
    left.plot(list(scores), list(scores.values()), marker="o")
    left.set(title=f"{title}: all sites", xlabel="round")
    left.set_ylabel("loss per token" if measure == "whole_answers" else f"{measure}, %")
    right.bar([f"rank {site['rank']}" for site in sites], [100 * site["metrics"][measure] for site in sites])
    right.set(title="each site on its own test split", ylim=(0, 100), ylabel=f"{measure.replace('_', ' ')}, %")
    figure.savefig(path, dpi=150)


def show_answers(task: Task, labels: Sequence[str], adapter: Path, records: Sequence[Record]) -> None:
    """Print the model's predictions for unseen records, before and after fine-tuning."""
    from peft import PeftModel  # noqa: PLC0415 - slow to import

    from raflora.worker.trainer.quiet import silence_libraries  # noqa: PLC0415
    from raflora.worker.trainer.tasks.registry import auto_class_of  # noqa: PLC0415

    silence_libraries()
    options = {"id2label": dict(enumerate(labels)), "ignore_mismatched_sizes": True} if labels else {}

    def answers(trained: bool) -> list[str]:
        model = auto_class_of(task.kind).from_pretrained(task.model, dtype="float32", **options)
        if trained:
            model = PeftModel.from_pretrained(model, adapter).merge_and_unload()
        return [predict(record) for predict in [asking(task, model)] for record in records]

    for record, before, after in zip(records, answers(trained=False), answers(trained=True), strict=True):
        label = record[task.answer]
        print(f"\n{record.get('text', 'an image')}\n  label   {label if isinstance(label, str) else json.dumps(label)}")
        print(
            *(f"  {when}  {' '.join(text.split())}" for when, text in (("before", before), ("after ", after))), sep="\n"
        )


def asking(task: Task, model: Any) -> Any:
    """Return a function that maps a record to the model's prediction."""
    import io  # noqa: PLC0415

    from PIL import Image  # noqa: PLC0415
    from transformers import AutoImageProcessor, AutoTokenizer, pipeline  # noqa: PLC0415

    if task.kind == "image-classification":
        size = {"size": {"shortest_edge": PIXELS}, "crop_size": {"height": PIXELS, "width": PIXELS}}
        classify = pipeline(task.kind, model, image_processor=AutoImageProcessor.from_pretrained(task.model, **size))
        return lambda record: classify(Image.open(io.BytesIO(record["image"])), **task.asked)[0]["label"]
    kind = {"causal-lm": "text-generation", "sequence-classification": "text-classification"}.get(task.kind, task.kind)
    reader = pipeline(kind, model, tokenizer=AutoTokenizer.from_pretrained(task.model))
    if task.kind == "causal-lm":
        return lambda record: reader(f"{record['text']}\n", **task.asked)[0]["generated_text"]
    if task.kind == "token-classification":
        found = lambda record: reader(record["text"], **task.asked)  # noqa: E731
        return lambda record: json.dumps({one["entity_group"]: one["word"] for one in found(record)})
    return lambda record: reader(record["text"])[0]["label"]


if __name__ == "__main__":
    sys.exit(main())
