"""The model card: what it includes, what it omits, and how it escapes untrusted text."""

from dataclasses import replace
from datetime import date

import pytest
from origins import ORIGIN

from raflora.cli.results.card import ExportDetails, card_of, escaped, is_hub_id
from raflora.cli.results.loading import ModelLocation
from raflora.cli.results.origin import Contributor

DETAILS = ExportDetails(
    rank=16,
    written_rank=16,
    scaling=0.5,
    weights_digest="e" * 64,
    place=ModelLocation("ada/moods", "org/bert", merged=False),
    dtype="float32",
    exported_with="0.1.0",
    made=date(2026, 11, 23),
)


def front_matter(card: str) -> dict[str, object]:
    yaml = pytest.importorskip("yaml")
    opening, block, _ = card.split("---\n", 2)
    assert opening == ""
    found = yaml.safe_load(block)
    assert isinstance(found, dict)
    return found


def test_the_hub_reads_the_front_matter() -> None:
    assert front_matter(card_of(ORIGIN, DETAILS)) == {
        "library_name": "peft",
        "base_model": "org/bert",
        "base_model_relation": "adapter",
        "pipeline_tag": "text-classification",
        "tags": ["raflora", "lora", "federated-learning", "peft"],
    }


def test_a_merged_model_is_a_transformers_model() -> None:
    found = front_matter(card_of(ORIGIN, replace(DETAILS, place=replace(DETAILS.place, merged=True))))
    assert (found["library_name"], found["base_model_relation"]) == ("transformers", "finetune")
    assert "license" not in found


@pytest.mark.parametrize(
    ("name", "is_one"),
    [
        ("org/bert", True),
        ("gpt2", True),
        ("../secret", False),
        ("/home/ada/bert", False),
        ('x"\nlicense: mit', False),
        ("a/b/c", False),
        ("a--b", False),
        ("", False),
    ],
)
def test_base_model_is_set_only_for_a_valid_hub_id(name: str, is_one: bool) -> None:
    assert is_hub_id(name) is is_one
    assert ("base_model" in front_matter(card_of(replace(ORIGIN, base_model=name), DETAILS))) is is_one


@pytest.mark.parametrize(
    "line",
    [
        "# moods: LoRA adapter for org/bert, round 7",
        "at global rank 32, truncated to rank 16",
        f"| Base model weights (SHA-256, as printed by `raflora spec`) | `{'b' * 64}` |",
        "| Round | 7 of 9 |",
        "| Labels | sad, happy |",
        "| Adapted layers | 2: query, value |",
        f"| Manifest digest | `{'c' * 64}` |",
        f"| Global adapter digest | `{'d' * 64}` |",
        f"| Exported weights (SHA-256) | `{'e' * 64}` |",
        "| Exported | 2026-11-23 with raflora 0.1.0 |",
        "fine-tuned by 3 clients with federated LoRA",
        "The training data stayed with the clients.",
        "| 8 | 2 | 300 | 14 |",
        "| 32 | 1 | 50 | 6 |",
        "| Clients (federated) | 75.0 % | 0.500 |",
        "| Evaluators (central) | 70.0 % |  |",
        "| 8 | 2 | 30 | 60.0 % |",
        "The best result so far is from round 5: accuracy 81.2 % (federated).",
        "Results for this adapter:",
        "model = PeftModel.from_pretrained(base, 'ada/moods')",
        "No license is specified",
    ],
)
def test_the_card_contains_the_line(line: str) -> None:
    assert line in card_of(ORIGIN, DETAILS)


@pytest.mark.parametrize(("rank", "warns"), [(16, True), (32, False)])
def test_the_scores_of_a_truncated_export_carry_a_warning(rank: int, warns: bool) -> None:
    card = card_of(ORIGIN, replace(DETAILS, rank=rank, written_rank=64))
    assert (f"## Evaluation\n\n**Warning:** this export keeps {rank} of 32 ranks" in card) is warns


def test_the_card_reports_zero_padding() -> None:
    card = card_of(ORIGIN, replace(DETAILS, written_rank=64))
    assert "and zero-padded to rank 64" in card
    assert "| Exported rank | 64 (zero-padded from 16) |" in card


def test_an_older_evaluation_names_its_round() -> None:
    origin = replace(ORIGIN, round=8)
    assert "Results for round 7, the last round evaluated before this adapter:" in card_of(origin, DETAILS)


def test_sections_without_data_are_omitted() -> None:
    card = card_of(replace(ORIGIN, measured=None, best=None, groups=()), DETAILS)
    assert "## Evaluation" not in card
    assert "## Training clients" not in card


def test_clients_are_named_if_the_record_names_them() -> None:
    named = replace(ORIGIN, contributors=(Contributor("hospital|nord", 8, 100, 7),))
    assert "| hospital\\|nord | 8 | 100 | 7 |" in card_of(named, DETAILS)


def test_of_a_thousand_clients_fifty_are_named() -> None:
    many = tuple(Contributor(f"c{number:04}", 8, 1, 1) for number in range(1000))
    card = card_of(replace(ORIGIN, contributors=many), DETAILS)
    assert "c0049" in card
    assert "c0050" not in card
    assert "950 more are not shown" in card


@pytest.mark.parametrize(
    "hostile",
    [
        "<script>alert(1)</script>",
        "![x](http://evil)",
        "[click](javascript:1)",
        "a|b|c",
        "`code`",
        "</td>",
        "www.evil.example",
        "x\n---\nlicense: mit\n---\n# owned",
        "\x1b[31mred\x1b[0m",
        "\u202egnirts",
    ],
)
def test_hostile_names_are_escaped(hostile: str) -> None:
    origin = replace(
        ORIGIN,
        federation=hostile,
        base_model=hostile,
        labels=(hostile, "other"),
        method=hostile,
        software_version=hostile,
        contributors=(Contributor(hostile, 8, 1, 1),),
    )
    card = card_of(origin, replace(DETAILS, place=ModelLocation(hostile, hostile, merged=False)))
    below = card.split("---\n", 2)[2]
    prose = "".join(below.split("```")[::2])  # exclude code blocks, where names are Python string literals
    assert hostile not in prose
    assert escaped(hostile) in prose
    assert "\n# owned" not in card
    assert not any(not char.isprintable() and char != "\n" for char in card)
    assert front_matter(card)["library_name"] == "peft"
    code = card.split("```python\n")[1].split("```")[0]
    compile(code, "card", "exec")  # a name cannot break out of its string literal


def test_the_card_lists_the_stop_tokens_and_how_to_set_them() -> None:
    ends = {"<|endoftext|>": 0, "<|im_end|>": 7}
    card = card_of(replace(ORIGIN, answer_ends=ends), DETAILS)
    named = r"\<\|im\_end\|\> (7)"
    assert f'{named}; use `generate(eos_token_id=[0, 7])`, or `"stop_token_ids": [0, 7]` with vLLM' in card
    merged = card_of(replace(ORIGIN, answer_ends=ends), replace(DETAILS, place=replace(DETAILS.place, merged=True)))
    assert rf"{named}; set in generation\_config.json" in merged
    assert "Stop tokens" not in card_of(ORIGIN, DETAILS)
