"""Which tokens can be read from what a site sends: `python -m benchmarks.token_recovery --updates` or `DATA`.

`--updates` reads the default's updates (update_reader.py). The folder of the data sets selects recipe 4:

One MedQuAD site computes DistilGPT2's basis sketch and trains round 1, with the worker's code and in bfloat16 on the
wire. The reader has the base model, some records of other sites, and a list of candidates: all tokens of the data set.
It gives each candidate t a vector z_t, and solves `sent = sum of c_t z_t z_t^T` for the counts c by non-negative least
squares. It then names as many tokens as the records have. A better attack may find more.
"""

import argparse
import csv
import json
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torch.nn.functional import normalize
from transformers import AutoTokenizer

from benchmarks import update_reader
from raflora.common.lora.adapter import Adapter, Array, Factors, initial_adapter, slice_adapter
from raflora.common.lora.core_matrix import balanced, directions, directions_of, name_of_core
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.moments_and_sketches.basis_sketch import initial_factors, sketch_rank
from raflora.common.moments_and_sketches.moments import FLOOR, name_of_moments, weighting_of
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import Example
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model, read_adapter, write_adapter
from raflora.worker.trainer.modes import adapters_off, evaluation_mode
from raflora.worker.trainer.moments_and_sketches.basis_sketch import collect_sketch
from raflora.worker.trainer.moments_and_sketches.input_moments import InputMoments
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import ModelOrder

MODEL = "distilbert/distilgpt2"
RANK = 16
GLOBAL_RANK = 128
NUM_RECORDS = 256  # all that a sketch reads; a round trains on a third of them
MAX_ANSWER_CHARS = 120
PLAN = TrainingPlan(1e-3, 0, 1.0, 8, 0.0, 1.0, 0, 0, muon_step=0.18, recipe_name="3", uses_moments=True)
FIRST, FIRST_MLP, SECOND, SECOND_MLP, LAST, LAST_MLP = (
    f"transformer.h.{block}.{layer}" for block in (0, 1, 5) for layer in ("attn.c_attn", "mlp.c_proj")
)
INPUTS = {FIRST_MLP: "block 1, MLP", SECOND: "block 2, attention", LAST: "block 6, attention"}
_CONTEXTS = 2  # random texts in which the reader sees each candidate
_CONTEXT_TOKENS = 32
_PUBLIC_RECORDS = 300  # from which the reader learns how the context moves a token's vector
# The weights in the whitening, relative to what was sent. They were chosen on the first two blocks' sketches.
_OF_MEANS = 0.05
_OF_DEVIATIONS = 1.0
_RIDGE = 1e-3
_ITERATIONS = 100


@dataclass(frozen=True)
class Sent:
    """A site's sketch and its round, which started from `start`."""

    sketch: Adapter
    start: Adapter
    update: Adapter
    moments: dict[str, Array]
    first_moments: Array  # of the token layer, which a site withholds like its part of `sketch`


@dataclass(frozen=True)
class Vectors:
    """What the reader expects of a layer."""

    means: torch.Tensor  # [candidates, width]
    deviations: torch.Tensor  # [tokens, width]; of the tokens of public records from their means

    def along(self, rows: torch.Tensor) -> Vectors:
        """Project the vectors on these rows."""
        return Vectors(self.means @ rows.T, self.deviations @ rows.T)


@dataclass(frozen=True)
class Reading:
    """Something that was sent, as `fixed` times a second moment of the vectors."""

    what: str
    records: Sequence[Example]
    key: str  # of the records' tokens that are looked for
    found: torch.Tensor
    vectors: Vectors
    fixed: torch.Tensor | None = None  # None: the identity


def main(*arguments: str) -> None:
    """Run one of the two readers."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("data", type=Path, nargs="?", help="the folder that holds the data sets")
    which.add_argument("--updates", nargs="*", metavar="ARM", help=f"default: {', '.join(update_reader.ARMS)}")
    parser.add_argument("--results", type=Path, default=Path("runs/update-recovery.jsonl"), help="with --updates")
    given = parser.parse_args(arguments)
    silence_libraries()
    set_up_logs("text", "error")
    if given.data:
        report_recipe_4(given.data)
    else:
        update_reader.report(given.updates or update_reader.ARMS, given.results)


def report_recipe_4(data: Path) -> None:
    """Print a CSV row for each part of what is sent, with the baseline of guessing the most frequent tokens."""
    own, others = records_in(data / "medquad/train.jsonl")
    candidates = torch.tensor(sorted({token for each in (*own, *others) for token in each["input_ids"]}))
    order = ModelOrder("causal-lm", (), ("all-linear",), (), RANK, 0)
    model = load_model(ModelConfig(path=MODEL, device="cpu", dtype="float32"), order)
    sent = sent_by(model, own)
    table = csv.writer(sys.stdout, lineterminator="\n")
    table.writerow("sent of candidates tokens found by_frequency once found_once by_frequency_once".split())  # noqa: SIM905
    for one in readings(model, sent, own, *vectors_of(model, candidates, others[-_PUBLIC_RECORDS:])):
        true, frequent = (counts_of(each, one.key) for each in (one.records, others))
        once = {token for token, count in true.items() if count == 1}
        named = set(candidates[counts_in(one).topk(len(true)).indices].tolist())
        guessed = {token for token, _ in frequent.most_common(len(true))}
        figures = ([len(some), len(named & some), len(guessed & some)] for some in (set(true), once))
        table.writerow([one.what, one.key, len(candidates), *(each for row in figures for each in row)])
        sys.stdout.flush()


def records_in(file: Path) -> tuple[list[Example], list[Example]]:
    """Return records of the largest site, and all other records."""
    tokenizer: Any = AutoTokenizer.from_pretrained(MODEL)
    rows = [row for row in map(json.loads, file.read_text().splitlines()) if len(row["answer"]) <= MAX_ANSWER_CHARS]
    ((site, _),) = Counter(row["site"] for row in rows).most_common(1)
    examples: list[Example] = []
    for row in sorted(rows, key=lambda row: row["site"] != site):
        prompt = tokenizer.encode(row["question"] + "\n")
        answer = [*tokenizer.encode(row["answer"]), tokenizer.eos_token_id]
        examples.append({"input_ids": prompt + answer, "labels": [-100] * len(prompt) + answer})
    return examples[:NUM_RECORDS], examples[NUM_RECORDS:]


def sent_by(model: AdaptedModel, records: Sequence[Example]) -> Sent:
    """Compute the sketch and round 1 of a site that is alone in its federation."""
    collator = model.task.prepare(model.folder, model.base, model.labels, DataConfig()).collator
    options: dict[str, Any] = {"collator": collator, "report": lambda *_: None}
    withholds_nothing = partial(patch.object, model, "is_token_layer", lambda _: False)
    write_adapter(model, initial_adapter(model.spec, RANK, 0), scaling=1.0)
    with withholds_nothing():
        sketch = collect_sketch(model, records, PLAN, sketch_rank(RANK, GLOBAL_RANK), memory_batch=None, **options)
    start = {}
    for module in model.spec.modules:
        part = sketch.modules[module.name]
        part = Factors(0 * part.lora_A, 0 * part.lora_B) if model.is_token_layer(module.name) else part
        start[module.name] = balanced(module.name, initial_factors(module, part))
    own = slice_adapter(Adapter(start, {}), RANK, scaling=1.0)
    rest = {name: Factors(each.lora_A[RANK:], each.lora_B[:, RANK:]) for name, each in start.items()}

    def run(plan: TrainingPlan) -> dict[str, Array]:
        write_adapter(model, own, scaling=1.0, remainder=rest, has_extra_core=True)
        moments = InputMoments(model)
        train(model, records[: NUM_RECORDS // 3], plan, options=moments.added_to(TrainingOptions()), **options)
        return moments.factors()

    with withholds_nothing():
        first_moments = run(replace(PLAN, learning_rate=0.0, muon_step=0.0))[name_of_moments(FIRST)]
    moments = run(PLAN)
    return Sent(sketch, Adapter(start, {}), read_adapter(model), moments, first_moments)


def readings(
    model: AdaptedModel, sent: Sent, own: Sequence[Example], inputs: dict[str, Vectors], targets: Vectors
) -> Iterator[Reading]:
    """Yield what the reader tries."""
    fixed = {module.name: directions(module, sent.sketch.rank) for module in model.spec.modules}
    bases = {name: directions_of(name, factors) for name, factors in sent.start.modules.items()}
    trained = own[: NUM_RECORDS // 3]
    described = {FIRST: "block 1, attention (withheld)", **INPUTS}
    for name, title in described.items():
        into = _tensor(fixed[name].lora_A)
        rows = _unscaled(_on_wire(sent.sketch.modules[name].lora_A), into)
        yield Reading(f"sketch of inputs: {title}", own, "input_ids", rows, inputs[name], into)
    for name, title in ((SECOND_MLP, "block 2, MLP"), (LAST_MLP, "block 6, MLP")):
        out = _tensor(fixed[name].lora_B).T
        rows = _unscaled(_on_wire(sent.sketch.modules[name].lora_B).T, out)
        yield Reading(f"sketch of gradients: {title}", own, "labels", rows, targets, out)
    for name, title in described.items():
        factor = _on_wire(sent.first_moments if name == FIRST else sent.moments[name_of_moments(name)])
        moments = _tensor(weighting_of(factor.numpy(), GLOBAL_RANK) - FLOOR * np.eye(GLOBAL_RANK))
        seen = inputs[name].along(_tensor(bases[name].lora_A))
        yield Reading(f"moments: {title}", trained, "input_ids", moments, seen)
    change = _on_wire(sent.update.modules[FIRST].lora_A) - _on_wire(sent.start.modules[FIRST].lora_A[:RANK])
    yield Reading("lora_A: block 1, attention", trained, "input_ids", change.T @ change, inputs[FIRST])
    core = _on_wire(sent.update.tensors[name_of_core(FIRST)])
    seen = inputs[FIRST].along(_tensor(bases[FIRST].lora_A))
    yield Reading("core: block 1, attention", trained, "input_ids", core.T @ core, seen)
    change = _on_wire(sent.update.modules[LAST_MLP].lora_B) - _on_wire(sent.start.modules[LAST_MLP].lora_B[:, :RANK])
    yield Reading("lora_B: block 6, MLP", trained, "labels", change @ change.T, targets)
    core = _on_wire(sent.update.tensors[name_of_core(LAST_MLP)])
    seen = targets.along(_tensor(bases[LAST_MLP].lora_B).T)
    yield Reading("core: block 6, MLP", trained, "labels", core @ core.T, seen)


def vectors_of(
    model: AdaptedModel, candidates: torch.Tensor, public: Sequence[Example]
) -> tuple[dict[str, Vectors], Vectors]:
    """Return the vectors of the inputs by layer, and those of the targets, which are rows of the output layer."""
    means = mean_inputs(model, candidates)
    seen: dict[str, list[torch.Tensor]] = {name: [] for name in means}
    with ExitStack() as hooks, evaluation_mode(model.live), adapters_off(model.live):
        for name, found in seen.items():
            keep = partial(lambda found, _, given: found.append(given[0][0]), found)
            hooks.enter_context(model.layers[name].register_forward_pre_hook(keep))
        for record in public:
            model.base.transformer(input_ids=torch.tensor([record["input_ids"]]))
    places = torch.searchsorted(candidates, torch.tensor([token for each in public for token in each["input_ids"]]))
    inputs = {name: Vectors(mean, normalize(torch.cat(seen[name])) - mean[places]) for name, mean in means.items()}
    targets = (model.base.lm_head.weight[candidates] * model.base.transformer.ln_f.weight).detach()
    targets = targets - targets.mean(dim=1, keepdim=True)
    targets = targets - targets.mean(dim=0)
    return inputs, Vectors(targets, targets[places])  # a gradient also holds the rows of the likely tokens


def mean_inputs(model: AdaptedModel, candidates: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return the base model's mean input for each candidate in texts of random candidates, by layer."""
    total = {name: torch.zeros(len(candidates), model.layers[name].in_features) for name in (FIRST, *INPUTS)}
    generator = torch.Generator().manual_seed(0)

    def add(name: str, places: torch.Tensor, _: Any, given: tuple[torch.Tensor, ...]) -> None:
        units = normalize(given[0][:, 1:].flatten(0, 1), dim=1)  # a first token is unlike others
        total[name].index_add_(0, places[:, 1:].flatten(), units)

    for _ in range(_CONTEXTS):
        shuffled = torch.randperm(len(candidates), generator=generator)
        texts = torch.cat([shuffled, shuffled[: -len(shuffled) % _CONTEXT_TOKENS]]).view(-1, _CONTEXT_TOKENS)
        for places in torch.split(torch.cat([texts[:, -1:], texts], dim=1), 16):
            with ExitStack() as hooks, evaluation_mode(model.live), adapters_off(model.live):
                for name in total:
                    hooks.enter_context(model.layers[name].register_forward_pre_hook(partial(add, name, places)))
                model.base.transformer(input_ids=candidates[places])
    return {name: normalize(each, dim=1) for name, each in total.items()}


def counts_in(reading: Reading) -> torch.Tensor:
    """Solve for the counts, up to a factor. Whitening keeps frequent tokens and the context from hiding the rest."""
    found, right = reading.found, reading.vectors
    fixed = torch.eye(len(found)) if reading.fixed is None else reading.fixed
    left = right.along(fixed)
    square = found @ fixed.T
    halved = _inverse_root(square).T @ found  # its square approximates the whole second moment (Nystrom)
    on_left, on_right = _whitening(square, left), _whitening(halved.T @ halved, right)
    rows, columns = left.means @ on_left, right.means @ on_right
    lengths = rows.norm(dim=1) * columns.norm(dim=1)
    rows /= lengths[:, None]
    gram = (rows @ rows.T).mul_(columns @ columns.T)
    products = ((rows @ (on_left.T @ found @ on_right)) * columns).sum(dim=1)
    steps = 1 / gram.abs().sum(dim=1)
    counts = ahead = torch.zeros(len(gram))
    for number in range(_ITERATIONS):  # accelerated projected gradient descent
        counts, before = (ahead - steps * (gram @ ahead - products)).clamp(min=0), counts
        ahead = counts + number / (number + 3) * (counts - before)
    # Of the candidates at zero, those come first that the residual speaks least against.
    scores: torch.Tensor = (counts - steps * (gram @ counts - products)) / lengths
    return scores


def counts_of(records: Sequence[Example], key: str) -> Counter[int]:
    """Count the tokens that the layers read, or those that they must predict."""
    return Counter(token for each in records for token in each[key][: -1 if key == "input_ids" else None] if token >= 0)


def _whitening(sent: torch.Tensor, vectors: Vectors) -> torch.Tensor:
    expected = ((_OF_MEANS, vectors.means), (_OF_DEVIATIONS, vectors.deviations))
    return _inverse_root(
        sent / sent.trace() + sum(share * rows.T @ rows / rows.norm() ** 2 for share, rows in expected)
    )


def _inverse_root(square: torch.Tensor) -> torch.Tensor:
    values, vectors = torch.linalg.eigh((square + square.T) / 2)
    root: torch.Tensor = vectors / (values.clamp(min=0) + _RIDGE * values.mean()).sqrt()
    return root


def _unscaled(rows: torch.Tensor, fixed: torch.Tensor) -> torch.Tensor:
    """Undo the scaling of each direction of a sketch, after which its product with the directions is symmetric."""
    square = (rows @ fixed.T).double()
    scales: torch.Tensor = torch.linalg.eigh(torch.diag((square**2).sum(dim=1)) - square * square.T)[1][:, :1]
    return scales.abs().float() * rows


def _tensor(values: Any) -> torch.Tensor:
    return torch.tensor(values, dtype=torch.float32)


def _on_wire(values: Array) -> torch.Tensor:
    return _tensor(values).bfloat16().float()


if __name__ == "__main__":
    main(*sys.argv[1:])
