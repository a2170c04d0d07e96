"""BLEU of simulated federations: `python -m benchmarks.bleu DATA runs/language-e2e-400 recipe-5 planned`.

Each arm's last adapter writes one text for every distinct prompt of the whole test file, by greedy decoding. sacrebleu
compares it with all of that prompt's references, in lower case as the E2E challenge does.
"""

import argparse
import json
from collections.abc import Sequence
from itertools import zip_longest
from pathlib import Path

from sacrebleu.metrics import BLEU
from transformers import AutoTokenizer

from benchmarks.common.finished_run import FinishedRun, load_run
from raflora.common.errors import ConfigError
from raflora.worker.trainer.measuring.generation import DecodingOptions, generate

MAX_NEW_TOKENS = 80
_BATCH = 64


def corpus_bleu(texts: Sequence[str], references: Sequence[Sequence[str]]) -> float:
    """Return BLEU from 0 to 100. Each text has its own number of references."""
    return BLEU(lowercase=True).corpus_score(texts, list(zip_longest(*references))).score


def bleu_of(run: FinishedRun, data: Path) -> float:
    """Generate the texts for the experiment's test file, which is JSONL, and score them."""
    settings = run.experiment.data
    references: dict[str, list[str]] = {}
    with (data / settings.test).open(encoding="utf-8") as file:
        for record in map(json.loads, file):
            prompt = settings.prompt_template.replace("{prompt}", record[settings.prompt_column])
            references.setdefault(prompt, []).append(record[settings.response_column])
    tokenizer = AutoTokenizer.from_pretrained(run.model.folder)
    prompts = tokenizer(list(references))["input_ids"]
    options = DecodingOptions(tokenizer, MAX_NEW_TOKENS, ends=[tokenizer.eos_token_id])
    texts = generate(run.model, prompts, writer=options, batch=_BATCH, report=lambda *_: None)
    return corpus_bleu(texts, list(references.values()))


def main(arguments: Sequence[str] | None = None) -> None:
    """Print each arm's BLEU."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="the folder that holds e2e/")
    parser.add_argument("results", type=Path, help="the results folder of `raflora compare`")
    parser.add_argument("arms", nargs="+")
    given = parser.parse_args(arguments)
    for arm in given.arms:
        try:
            run = load_run(given.results, arm, given.data)
        except ConfigError as error:
            parser.error(str(error))
        print(f"{arm}: BLEU {bleu_of(run, given.data):.1f}")


if __name__ == "__main__":
    main()
