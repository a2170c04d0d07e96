"""Right answers on a site's own and on the other sites' facts: `python -m benchmarks.facts`.

The facts are invented (invented_facts.py), and asked in wordings that were never trained.
Except in the arm `real`, the run is simulated, and no identifier is replaced.

  clinics   three sites with 40 chats each train SmolLM2-135M-Instruct as it is published, at rank 16. A tenth is held
            out. An answer is right if it has the fact's values. The patients' numbers are asked as they were trained.
  desks     three help desks with 45 chats each (help_desks.py) train the last ten blocks of that model, at rank 16.
            A question is asked by itself, and after a customer's name and number.
  lists     six sites with --facts prices, durations and rooms in all train the testbed (testbed.py), at their --ranks.
            An answer is right if all of its tokens are.

An arm is one of

  base                 no training
  default              what `raflora init` writes, with any words of testbed_runs.py, then each site's local pass
  real                 the sites' own commands with no option but their ranks, 16, 8 and 4, and the source's.
                       Its files stay beside the results, and a later run only scores them.
  alone RATE PASSES    each site with its own records and AdamW. A chat model has replay.
  pooled RATE PASSES   the same on one machine with all records

Seeds from 100 on are for choosing constants, and for the arm `real`.
Results are appended to a file as they arrive, and a later run omits those that it finds there.
"""

import argparse
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import cycle
from math import ceil
from operator import itemgetter
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks import help_desks, invented_facts, testbed
from benchmarks.common.report import print_table
from benchmarks.common.resumable_arms import run_missing_arms
from benchmarks.real_federation import Site, run_federation
from benchmarks.testbed import CHAT_MODEL
from benchmarks.testbed_runs import HOLDOUT, federate, pairs_by_site, trained_alone
from benchmarks.testbed_sites import GLOBAL_RANK, Testbed, as_chat, load_chats, load_splits
from benchmarks.unseen_questions import UNSEEN
from raflora.common.system.digests import digest_of_file
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.watching.verdict import ended_too_early
from raflora.simulation.clients.distribution import AdapterDistributor
from raflora.simulation.data.population import SimulatedClient, pooled_client
from raflora.simulation.engine.local_pass import SimulatedSite
from raflora.simulation.engine.personalization import rounds_of
from raflora.worker.adapter_files.peft_format import WEIGHTS_FILE, read_peft_folder
from raflora.worker.agent.identifier_results import identifier_test_lines
from raflora.worker.agent.personalization.local_pass.plan import SiteAdapter, plan_for, untrained
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.agent.personalization.site_model import global_copy, site_model
from raflora.worker.scoring.general_questions import QUESTIONS
from raflora.worker.trainer.general_chat import general_chat
from raflora.worker.trainer.measuring.generation import CutTexts, DecodingOptions, generate
from raflora.worker.trainer.measuring.retention import BATCH, RetentionCheck
from raflora.worker.trainer.model.adapter import write_adapter
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer.tasks.task import tokenizer_in
from raflora.worker.trainer_protocol import FACTS_FILE

_CLINICS_RANK = 16
_REAL_RANKS = (16, 8, 4)
_ANSWER_TOKENS = 32

_Figures = dict[str, Any]  # under "right", the share of each site's facts


@dataclass(frozen=True)
class _Study:
    bed: Testbed
    figures: Callable[[SiteAdapter], _Figures]
    chats: Mapping[str, Sequence[dict[str, Any]]] = field(default_factory=dict)  # each site's file
    init: Sequence[str] = ()  # the options of a real federation besides its model


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the arms, and print all results of the file."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--source", choices=("clinics", "desks", "lists"), default="lists")
    parser.add_argument("--facts", type=int, default=180, help="of the lists, at all sites together")
    parser.add_argument("--wordings", type=int, default=invented_facts.TRAINED_WORDINGS, help="of each listed fact")
    parser.add_argument("--ranks", type=int, nargs="+", default=[GLOBAL_RANK], help="of the lists' sites, in turn")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--arms", nargs="*", default=["base", "alone 1e-3 12", "default", "pooled 1e-3 12"])
    parser.add_argument("--results", type=Path, default=Path("runs/facts.jsonl"))
    given = parser.parse_args(arguments)
    silence_libraries()
    set_up_logs("text", "error")
    for seed in given.seeds:
        with TemporaryDirectory() as folder:
            if given.source == "clinics":
                setting, study = {"model": CHAT_MODEL, "facts": 18}, _clinics(seed)
            elif given.source == "desks":
                setting, study = {"model": CHAT_MODEL, "facts": 45}, _desks(seed)
            else:
                setting = {
                    "model": testbed.MODEL,
                    "facts": given.facts,
                    "wordings": given.wordings,
                    "ranks": given.ranks,
                }
                study = _lists(seed, given, Path(folder))
            setting = {"source": given.source, **setting, "seed": seed}
            real = given.results.parent / f"{given.source}-{seed}"
            rows = run_missing_arms(given.results, setting, given.arms, partial(_run, study, seed, real))
    setting_of = itemgetter("source", "facts", "arm", "seed")
    table = [[*map(str, setting_of(row)), *map(_percent, shares_in(row))] for row in rows]
    print_table(("source", "facts", "arm", "seed", "own", "others'"), table)


def models_in(row: dict[str, Any]) -> dict[str, _Figures]:
    """Return the figures of the model that each site ends with."""
    shared = row.get("global")
    return (dict.fromkeys(shared["right"], shared) if shared else {}) | dict(row["sites"])


def shares_in(row: dict[str, Any]) -> tuple[float, float]:
    """Return the mean right answers of the sites' models on their own and on the others' facts."""
    models = {name: figures["right"] for name, figures in models_in(row).items()}
    others = [right[other] for name, right in models.items() for other in right if other != name]
    return fmean(right[name] for name, right in models.items()), fmean(others)


def _percent(share: float) -> str:
    return f"{100 * share:.0f} %"


def _run(study: _Study, seed: int, real: Path, arm: str) -> dict[str, Any]:
    """Return the figures of the model that all sites share, if there is one, and of each site's that differs."""
    sites = study.bed.sites
    rank = sites[0].rank
    match arm.split():
        case ["base"]:
            return {"global": study.figures(untrained(study.bed.work.spec, rank=rank, global_rank=rank)), "sites": {}}
        case ["default", *words]:
            return _federated(study, [f"rounds.seed={seed}", *words])
        case ["real"] if study.chats:
            return _real(study, real)
        case ["alone", rate, passes]:
            return {"sites": {site.client_id: _baseline(study, site, float(rate), int(passes)) for site in sites}}
        case ["pooled", rate, passes]:
            everyone = replace(pooled_client(sites), rank=rank)
            return {"global": _baseline(study, everyone, float(rate), int(passes)), "sites": {}}
    raise SystemExit(f"{arm!r} is no arm; see --help")


def _baseline(study: _Study, site: SimulatedClient, rate: float, passes: int) -> _Figures:
    return study.figures(trained_alone(study.bed, site, rate, passes))


def _federated(study: _Study, words: Sequence[str]) -> dict[str, Any]:
    bed = study.bed
    rank = max(site.rank for site in bed.sites)
    started = time.process_time()
    finished = federate(bed, "default", words, rank)
    seconds = round(time.process_time() - started)
    state = finished.checkpoint.state
    handout = AdapterDistributor(finished.setup.manifest, finished.checkpoint.adapter)
    sites = {}
    for site in bed.sites:
        got = handout.for_rank(site.rank)
        received = SiteAdapter(got.adapter, got.remainder)
        choosing = replace(site, validation=site.validation[: ceil(HOLDOUT / 3 * site.num_examples)])
        stage = plan_for(rounds_of(finished, site), site.num_examples).own
        choice, found = SimulatedSite(bed.work, choosing, uses_flashcards=True).personalize(received, stage, None)
        if choice.kept is not Kept.TOGETHER:
            sites[site.client_id] = study.figures(found[choice.kept])
    return {
        "passes": state.training and round(state.training.passes or 0, 2),
        "rounds": state.round,
        "best_round": state.result_round,
        "ended_too_early": ended_too_early(state) is not None,
        "training_seconds": seconds,
        "shown": [[r.number, r.knowledge.num_known, r.knowledge.num_facts] for r in state.history if r.evaluations],
        "global": study.figures(SiteAdapter(handout.for_rank(rank).adapter, handout.for_rank(rank).remainder)),
        "sites": sites,
    }


def _real(study: _Study, folder: Path) -> dict[str, Any]:
    sites = [Site(name, chats, rank) for (name, chats), rank in zip(study.chats.items(), _REAL_RANKS, strict=True)]
    if not folder.exists():
        run_federation(folder, sites, ["--model", CHAT_MODEL, *study.init])
    found: dict[str, Any] = {"tests": {}, "sites": {}}
    for site in sites:
        copy = global_copy(folder / site.name)
        own = site_model(folder / site.name)
        if copy is None or own is None:
            raise SystemExit(f"{folder} holds an unfinished run; delete it")
        adapter, scaling = read_peft_folder(own.folder)
        assert scaling == 1
        found["rounds"] = copy.record.round
        found["tests"][site.name] = identifier_test_lines(
            folder / site.name, digest_of_file(copy.folder / WEIGHTS_FILE)
        )
        found["sites"][site.name] = study.figures(SiteAdapter(adapter, {})) | {
            "kept": own.record.site_adapter,
            "shown": (folder / site.name / FACTS_FILE).read_text().partition("\n")[0],
        }
    return found


def _lists(seed: int, given: argparse.Namespace, folder: Path) -> _Study:
    lists = invented_facts.price_lists(seed, given.facts, given.wordings)
    splits = [pairs_by_site(testbed.MODEL, records) if records else {} for records in lists]
    ranks = dict(zip(sorted(splits[0]), cycle(given.ranks)))
    bed = load_splits([split.get(name, []) for split in splits for name in ranks], ranks, folder)

    def figures(model: SiteAdapter) -> _Figures:
        sites = [SimulatedSite(bed.work, site) for site in bed.sites]
        right = {each.client.client_id: fmean(each.scores(model, each.client.test).outcomes) for each in sites}
        written = fmean(fmean(each.scores(model, each.client.train).outcomes) for each in sites)
        return {"right": {name: round(share, 4) for name, share in right.items()}, "as_written": round(written, 4)}

    return _Study(bed, figures)


def _clinics(seed: int) -> _Study:
    clinics = invented_facts.clinics(seed)
    chats: dict[str, list[dict[str, Any]]] = {}
    for record in clinics.chats:
        chats.setdefault(record.site, []).append(as_chat(record.prompt, record.response))
    cut = round(HOLDOUT * len(clinics.chats) / len(chats))
    train = [own[cut:] for own in chats.values()]
    held_out = [own[:cut] for own in chats.values()]
    bed, loaded = load_chats([*train, *held_out, *held_out], dict.fromkeys(chats, _CLINICS_RANK))
    chat = general_chat(loaded, tokenizer_in(loaded.folder))
    assert chat is not None
    general = RetentionCheck(loaded, chat, [*QUESTIONS, *UNSEEN])
    writer = DecodingOptions(chat.tokenizer, _ANSWER_TOKENS, chat.ends)
    asked = [*clinics.facts, *clinics.numbers]
    prompts = [chat.prompt(each.text) for each in asked]

    def figures(model: SiteAdapter) -> _Figures:
        write_adapter(loaded, model.adapter, scaling=1.0, remainder=model.remainder)
        cuts = CutTexts(is_deferred=True)
        answers = generate(loaded, prompts, writer=writer, batch=BATCH, report=lambda *_: None, cuts=cuts)
        wrong = {each.text: text for each, text in zip(asked, answers, strict=True) if not each.is_answered_by(text)}
        facts = {site: [each.text not in wrong for each in clinics.facts if each.site == site] for site in chats}
        kept = general.measure()
        return {
            "right": {site: round(fmean(own), 4) for site, own in facts.items()},
            "numbers": [sum(each.text not in wrong for each in clinics.numbers), len(clinics.numbers)],
            "general": [sum(kept.kept), sum(kept.base)],
            "wrong_facts": {each.text: wrong[each.text] for each in clinics.facts if each.text in wrong},
        }

    return _Study(bed, figures, chats)


def _desks(seed: int) -> _Study:
    chats, questions = help_desks.help_desks(seed)
    cut = int(HOLDOUT * min(map(len, chats.values())))
    held_out = [own[:cut] for own in chats.values()]
    splits = [*(own[cut:] for own in chats.values()), *held_out, *held_out]
    dialogues = [help_desks.dialogue_of(chat) for split in splits for chat in split]
    bed, loaded = load_chats(splits, dict.fromkeys(chats, _CLINICS_RANK), [help_desks.LAST_BLOCKS], dialogues)
    chat = general_chat(loaded, tokenizer_in(loaded.folder))
    assert chat is not None
    general = RetentionCheck(loaded, chat, [*QUESTIONS, *UNSEEN])
    writer = DecodingOptions(chat.tokenizer, 2 * _ANSWER_TOKENS, chat.ends)
    write = partial(generate, loaded, writer=writer, batch=BATCH, report=lambda *_: None)

    def figures(model: SiteAdapter) -> _Figures:
        write_adapter(loaded, model.adapter, scaling=1.0, remainder=model.remainder)
        found: _Figures = {"replies": {}}
        for name, opening in (("right", ""), ("right_for_a_customer", help_desks.INTRODUCTION)):
            replies = write([chat.prompt(opening + each.text) for each in questions], cuts=CutTexts(is_deferred=True))
            right = [(each.site, each.is_answered_by(text)) for each, text in zip(questions, replies, strict=True)]
            found[name] = {site: round(fmean(one for own, one in right if own == site), 4) for site in chats}
            found["replies"] |= {opening + questions[n].text: replies[n] for n in range(0, len(questions), 9)}
        kept = general.measure()
        return found | {"general": [sum(kept.kept), sum(kept.base)]}

    return _Study(bed, figures, chats, ["--target-modules", help_desks.LAST_BLOCKS])


if __name__ == "__main__":
    main()
