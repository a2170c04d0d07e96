"""Which names can be listed from recipe 5's updates: `python -m benchmarks.update_reader`.

Sites train SmolLM2 at rank 64 on short invented records. Each has a name that occurs nowhere else, in its prompt or in
its answer. The reader has the base model and the initial adapter, and knows no record. The rows by which a lora_A
changes are combinations of the layer's inputs, so it searches the whole vocabulary for the tokens whose inputs span
them. It reads the columns of a lora_B against the output embeddings in the same way. A better attack may find more.

An arm is `round SITES RECORDS` for one round with so many records per site, or `export SITES RECORDS` for the adapter
after three passes in planned rounds. Both take changes such as `training.freeze_token_layers=false`.
Otherwise, the token layers are frozen, the shrinkage is `share`, and there is no replay.

The arm `weights RECORDS RECORDS ...` trains the first planned round of sites of these sizes, with the token layers. It
reads their sum under balanced weights and under weights by records, and counts the last site's names apart.
"""

import argparse
import json
import random
import re
import tomllib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import cache, partial
from math import ceil
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import AutoTokenizer

from benchmarks.common.report import print_table
from benchmarks.common.resumable_arms import run_missing_arms
from raflora.common.changes.replica import Replica, ReplicaLayout, first_replica
from raflora.common.changes.upload import encode_change, expand_change
from raflora.common.lora import codec
from raflora.common.lora.adapter import Adapter, Array
from raflora.common.recipe.update_weight import update_weight
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.defaults import default_settings, round_lengths
from raflora.coordinator.manifest import Manifest
from raflora.simulation.clients.local_work import LocalTask, LocalUpdate
from raflora.simulation.clients.torch_work import Examples, TorchWork
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.driver import Setup
from raflora.simulation.engine.federation import initialize_federation, publish_next
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import Example
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model
from raflora.worker.trainer.modes import adapters_off, evaluation_mode
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer_protocol import ModelOrder

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ARMS = (
    "round 3 32 training.freeze_token_layers=false",
    "round 3 32",
    "round 3 256",
    "round 1 2000",
    "export 3 96",
    "weights 300 300 300 30",
)
_TASK = "causal-lm"
_RANK = 64
_CONTEXT = "The doctor saw Mr"  # after which the reader sees each token; no record has these words
_MAX_ITERATIONS = 256  # of the search, which otherwise takes several tokens at a time
_MAX_SHARE = 0.8  # of a layer's width; any tokens span all rows once there are as many as it is wide
_NAME = re.compile(r" [A-Z][a-z]{2,}")
_ILLNESSES = ("asthma", "diabetes", "cancer", "depression", "epilepsy", "arthritis", "pneumonia", "anemia", "malaria")
_RECORDS = (
    ("Patient {name} has {illness}. What now?", " Book a visit for {illness} next week."),
    ("Is {name} still treated for {illness}?", " Repeat the tests for {illness}."),
    ("Who has {illness} today?", " It is {name}, in the second ward."),
    ("Who is tested for {illness}?", " We test {name} next week."),
)
_ATTENTION = ("self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj")
_MLP = ("mlp.gate_proj", "mlp.up_proj")


@dataclass(frozen=True)
class Place:
    """Layers whose rows the reader stacks, because they combine the same vectors."""

    title: str
    layers: tuple[str, ...]
    of_outputs: bool = False  # it reads lora_B, and looks for the names in the answers

    def rows_in(self, adapter: Adapter) -> list[Array]:
        """Return each layer's rows."""
        modules = (adapter.modules[name] for name in self.layers)
        return [each.lora_B.T if self.of_outputs else each.lora_A for each in modules]


def _layers(blocks: Sequence[int], *names: str) -> tuple[str, ...]:
    return tuple(f"model.layers.{block - 1}.{name}" for block in blocks for name in names)


PLACES = (
    Place("block 1, attention (token layers)", _layers([1], *_ATTENTION)),
    Place("block 1, MLP", _layers([1], *_MLP)),
    Place("block 1, MLP output", _layers([1], "mlp.down_proj")),
    Place("block 2, attention", _layers([2], *_ATTENTION)),
    Place("block 4, attention", _layers([4], *_ATTENTION)),
    Place("block 15, MLP", _layers([15], *_MLP)),
    Place("block 30, MLP", _layers([30], *_MLP)),
    Place("lora_B, blocks 28 to 30", _layers([28, 29, 30], "mlp.down_proj"), of_outputs=True),
)
_FIRST_BLOCK = PLACES[:2]  # which list the most names of one round


@dataclass(frozen=True)
class Message:
    """Something that leaves a site or the coordinator, with the records that went into it."""

    what: str
    rows: Mapping[Place, Array]
    records: Sequence[Example]
    of_last_site: Sequence[Example] = ()  # those whose names are also counted apart


@dataclass(frozen=True)
class Vocabulary:
    """Each token's vector at one place, partly whitened, so that what all tokens share does not hide the rest."""

    whitening: Array  # [width, width]
    vectors: Array  # [tokens, width]

    @classmethod
    def of(cls, vectors: Array) -> Vocabulary:
        """Whiten these vectors."""
        values, directions = np.linalg.eigh((vectors.T @ vectors).astype(np.float64) / len(vectors))
        whitening = (directions / np.sqrt(values + np.median(values))).astype(np.float32)
        return cls(whitening, vectors @ whitening)


class _RecordingWork(TorchWork):
    """The simulation's training, which keeps each site's first task and update."""

    def __init__(self, model: AdaptedModel, records: Sequence[Example]) -> None:
        collator = model.task.prepare(model.folder, model.base, model.labels, DataConfig()).collator
        super().__init__(model, Examples(records, (), collator))
        self.first: dict[str, tuple[LocalTask, Adapter]] = {}

    def train(self, task: LocalTask) -> LocalUpdate:
        update = super().train(task)
        self.first.setdefault(task.client.client_id, (task, update.adapter))
        return update


def main() -> None:
    """Run the arms that have no result yet, and print all."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("arms", nargs="*", metavar="ARM", help=f"default: {', '.join(ARMS)}")
    parser.add_argument("--results", type=Path, default=Path("runs/update-recovery.jsonl"))
    given = parser.parse_args()
    silence_libraries()
    set_up_logs("text", "error")
    report(given.arms or ARMS, given.results)


def report(arms: Sequence[str], results: Path) -> None:
    """Run the arms that the file lacks, and print all of its results."""
    order = ModelOrder(_TASK, (), ("all-linear",), (), _RANK, 0)
    model = load_model(ModelConfig(path=MODEL, device="cpu", dtype="float32"), order)
    tokenizer: Any = AutoTokenizer.from_pretrained(MODEL)
    vocabularies = cache(partial(vocabularies_of, model, tokenizer))
    names = names_in(tokenizer)

    def run(arm: str) -> dict[str, Any]:
        read, places = (weighted_sums, _FIRST_BLOCK) if arm.startswith("weights") else (messages_of, PLACES)
        known = vocabularies(places)
        sent = read(model, tokenizer, names, arm)
        return {"readings": [reading(each, place, known[place], set(names)) for each in sent for place in places]}

    rows = run_missing_arms(results, {"model": MODEL}, arms, run)
    shown = ("message", "place", "names", "found", "absent", "false", "last_site_names", "last_site_found")
    table = [[row["arm"], *(str(each.get(key, "")) for key in shown)] for row in rows for each in row["readings"]]
    print_table(("arm", *shown), table)


def names_in(tokenizer: Any) -> list[int]:
    """Return the capitalized words that are one token, shuffled."""
    words = tokenizer.batch_decode([[token] for token in range(len(tokenizer))])
    names = [token for token, word in enumerate(words) if _NAME.fullmatch(word)]
    random.Random(0).shuffle(names)  # noqa: S311
    return names


def vocabularies_of(model: AdaptedModel, tokenizer: Any, places: Sequence[Place]) -> dict[Place, Vocabulary]:
    """Return the base model's input for every token after a fixed context, or the output embeddings."""
    seen: dict[Place, list[torch.Tensor]] = {place: [] for place in places if not place.of_outputs}
    decoder = model.base.model
    layers = model.layers  # of all blocks; those after the last place are then skipped
    with evaluation_mode(model.live), adapters_off(model.live), ExitStack() as hooks:
        hooks.callback(setattr, decoder, "layers", decoder.layers)
        decoder.layers = decoder.layers[: 1 + max(int(place.layers[0].split(".")[2]) for place in seen)]
        context = decoder(input_ids=torch.tensor([tokenizer.encode(_CONTEXT)]), use_cache=True).cache
        for place, found in seen.items():
            keep = partial(lambda found, _, given: found.append(given[0][:, -1]), found)
            hooks.enter_context(layers[place.layers[0]].register_forward_pre_hook(keep))
        for tokens in torch.arange(len(tokenizer)).split(1024):
            repeated = deepcopy(context)
            repeated.batch_repeat_interleave(len(tokens))
            decoder(input_ids=tokens[:, None], cache=repeated)
    outputs = (model.base.lm_head.weight * decoder.norm.weight).detach()
    outputs = outputs - outputs.mean(dim=0)
    return {place: Vocabulary.of((outputs if place.of_outputs else torch.cat(seen[place])).numpy()) for place in places}


def messages_of(model: AdaptedModel, tokenizer: Any, names: Sequence[int], arm: str) -> Iterator[Message]:
    """Run an arm's federation, and yield what the reader tries."""
    kind, num_sites, per_site, *changes = arm.split()
    records = [record_of(tokenizer, name) for name in names[: int(num_sites) * int(per_site)]]
    sites = _sites([int(per_site)] * int(num_sites))
    work = _RecordingWork(model, records)
    setup = Setup(_manifest(work, len(sites), changes, is_one_round=kind == "round"), sites, work)
    checkpoint = initialize_federation(setup).checkpoint
    start = checkpoint.adapter
    while not checkpoint.is_over:
        checkpoint = publish_next(setup, checkpoint).checkpoint
    if kind == "export":
        yield Message("the exported adapter", _new_rows(start, checkpoint.adapter), records)
        return
    uploads = [_uploaded_rows(task.adapter, update) for task, update in work.first.values()]
    first_task, _ = next(iter(work.first.values()))
    yield Message("one upload", uploads[0], [records[index] for index in first_task.client.train])
    if len(sites) > 1:
        yield Message(
            "the sum", {place: np.sum([each[place] for each in uploads], axis=0) for place in PLACES}, records
        )
    yield Message("the patch", _new_rows(start, _patched(start, checkpoint.adapter)), records)


def weighted_sums(model: AdaptedModel, tokenizer: Any, names: Sequence[int], arm: str) -> Iterator[Message]:
    """Train one round, and yield the sum of its changes under both rules for the weights."""
    sizes = [int(size) for size in arm.split()[1:]]
    records = [record_of(tokenizer, name) for name in names[: sum(sizes)]]
    sites = _sites(sizes)
    work = _RecordingWork(model, records)
    planned = [f"rounds.{key}={json.dumps(value)}" for key, value in round_lengths(_TASK).items()]
    changes = [*planned, "training.freeze_token_layers=false"]
    setup = Setup(_manifest(work, len(sites), changes, is_one_round=False), sites, work)
    publish_next(setup, initialize_federation(setup).checkpoint)
    trained = [work.first[site.client_id] for site in sites]
    seen = [
        [records[task.client.train[index]] for index in task.blocks.indices(0) if index >= 0]
        for task, _ in trained
        if task.blocks
    ]
    for what, is_balanced in (("the sum, balanced weights", True), ("the sum, weights by records", False)):
        rows: dict[Place, Any] = dict.fromkeys(_FIRST_BLOCK, 0)
        for task, update in trained:
            weight = update_weight(replace(task.plan, balances_sites=is_balanced), task.client.num_examples).weight
            for place in _FIRST_BLOCK:
                rows[place] += weight * (np.vstack(place.rows_in(update)) - np.vstack(place.rows_in(task.adapter)))
        yield Message(what, rows, [each for own in seen for each in own], seen[-1])


def texts_of(token: int, name: str) -> tuple[str, str]:
    """Return the question and the answer of the record with this name."""
    choose = random.Random(token).choice  # noqa: S311
    words = {"name": name, "illness": choose(_ILLNESSES)}
    question, reply = (text.format(**words) for text in choose(_RECORDS))
    return question, reply


def record_of(tokenizer: Any, name: int) -> Example:
    """Return a record with this name. Only its answer is trained."""
    question, reply = texts_of(name, tokenizer.decode([name]).strip())
    prompt = tokenizer.encode(f"{question}\nAnswer:")
    answer = [*tokenizer.encode(reply), tokenizer.eos_token_id]
    return {"input_ids": prompt + answer, "labels": [-100] * len(prompt) + answer}


def reading(message: Message, place: Place, vocabulary: Vocabulary, names: set[int]) -> dict[str, Any]:
    """Count the listed names: those of the records, and those that no record has."""
    in_records = {token for each in message.records for token in each["input_ids"]}
    key = "labels" if place.of_outputs else "input_ids"
    wanted = {token for each in message.records for token in each[key] if token >= 0}
    found = listed_tokens(message.rows[place], vocabulary, len(wanted))
    apart = {token for each in message.of_last_site for token in each[key]} & names - _template_names(message, key)
    return {
        **({"last_site_names": len(apart), "last_site_found": len(apart & found)} if apart else {}),
        "message": message.what,
        "place": place.title,
        "names": len(names & wanted),
        "found": len(names & wanted & found),
        "absent": len(names - in_records),
        "false": len(names & found - in_records),
    }


def listed_tokens(rows: Array, vocabulary: Vocabulary, count: int) -> set[int]:
    """Return up to `count` tokens whose vectors span the rows, by simultaneous orthogonal matching pursuit."""
    vectors = vocabulary.vectors
    residual = rows[np.linalg.norm(rows, axis=1) > 0] @ vocabulary.whitening
    residual /= np.linalg.norm(residual, axis=1, keepdims=True)
    count = min(count, int(_MAX_SHARE * vectors.shape[1])) if len(residual) else 0
    explained = np.square(vectors @ residual.T).sum(axis=1)
    unspanned = np.square(vectors).sum(axis=1)
    floor = 0.02 * unspanned
    basis = vectors[:0]
    found: list[int] = []
    while len(found) < count:
        scores = explained / np.maximum(unspanned, floor)
        scores[found] = -np.inf
        step = ceil(count / _MAX_ITERATIONS)
        best = np.argpartition(-scores, step)[:step]
        found += best.tolist()
        added = np.linalg.qr((vectors[best] - vectors[best] @ basis.T @ basis).T)[0]  # [width, step]
        basis = np.vstack([basis, added.T])
        removed = residual @ added
        residual -= removed @ added.T
        along, across = np.hsplit(vectors @ np.hstack([added, residual.T @ removed]), 2)
        explained -= ((2 * across + along @ (removed.T @ removed)) * along).sum(axis=1)
        unspanned -= np.square(along).sum(axis=1)
    return set(found)


def _template_names(message: Message, key: str) -> set[int]:
    """Return the tokens of several records, such as a template's capitalized word."""
    counts = Counter(token for each in message.records for token in set(each[key]))
    return {token for token, count in counts.items() if count > 1}


def _sites(sizes: Sequence[int]) -> list[SimulatedClient]:
    shares = np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1])
    return [SimulatedClient(f"site-{number}", _RANK, own, own[:0]) for number, own in enumerate(shares)]


def _manifest(work: TorchWork, num_sites: int, changes: Sequence[str], *, is_one_round: bool) -> Manifest:
    settings = default_settings(_RANK, _TASK)
    settings["adapter"]["target_modules"] = ["all-linear"]
    settings["model"] = {"base_model": MODEL, "task": _TASK}
    settings["rounds"] = {"evaluate_every": 0, "min_clients": num_sites, "passes": 3}
    settings["training"] |= {"freeze_token_layers": True, "replay": False}
    settings["aggregation"]["shrinkage"] = "share"
    if is_one_round:
        settings["rounds"]["num_rounds"] = 1
        settings["training"]["epoch_parts"] = 1
    for section, values in tomllib.loads("\n".join(changes)).items():
        settings[section] |= values
    return Manifest.of(CoordinatorConfig.model_validate({"name": "reader", **settings}), work.spec, "")


def _read_part(adapter: Adapter) -> Adapter:
    return Adapter({name: adapter.modules[name] for place in PLACES for name in place.layers}, {})


def _uploaded_rows(began: Adapter, ended: Adapter) -> dict[Place, Array]:
    """Return the change as the coordinator decodes it from the ternary upload."""
    began = _read_part(began)
    layout = codec.Layout(began.spec, _RANK, codec.WireDtype.BFLOAT16)
    ended = codec.decode(codec.encode(_read_part(ended), layout.dtype), layout, whose="the update")
    upload = b"".join(encode_change(began, ended, layout, None).change)
    seen = codec.decode(b"".join(expand_change(upload, layout, began, 1.0)), layout, whose="the upload")
    return {place: np.vstack(place.rows_in(seen)) - np.vstack(place.rows_in(began)) for place in PLACES}


def _patched(start: Adapter, merged: Adapter) -> Adapter:
    """Return the adapter that every site holds after the round's patch."""
    start = _read_part(start)
    layout = ReplicaLayout(codec.Layout(start.spec, _RANK, codec.WireDtype.BFLOAT16))
    held = Replica(b"".join(first_replica(start, layout)), layout)
    after = Replica(b"".join(held.patched(b"".join(held.patch_to(_read_part(merged))))), layout)
    return codec.decode(b"".join(after.rank_slice(layout.ordinary, 1.0)), layout.ordinary, whose="the replica")


def _new_rows(start: Adapter, adapter: Adapter) -> dict[Place, Array]:
    """Undo the SVD's rotation: return what the rows hold besides the initial ones, which are orthonormal or zero."""
    return {
        place: np.vstack(
            [new - new @ old.T @ old for new, old in zip(place.rows_in(adapter), place.rows_in(start), strict=True)]
        )
        for place in PLACES
    }


if __name__ == "__main__":
    main()
