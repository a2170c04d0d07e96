"""`raflora plan` asks only for input that neither the command line nor the settings provide."""

import json
from pathlib import Path

import pytest
from plans import told_plan

from raflora.cli.main import main

PROBE = "--probe with the sites' `raflora probe` results, or --tokens-per-second"
EXAMPLES = "their number of examples with --examples or --site NAME=RANK:EXAMPLES"


@pytest.mark.parametrize(
    ("census", "local_steps", "asked"),
    [
        ("--site a=2:300 --site b=8:60", 0, PROBE),
        ("--site a=2 --site b=8 --examples 300", 0, PROBE),
        ("--sites 2x5,8x1", 10, PROBE),
        ("--site a=2:300 --site b=8", 0, f"{PROBE} and {EXAMPLES}"),
        ("--sites 2x5,8x1", 0, f"{PROBE} and {EXAMPLES}"),
    ],
)
def test_a_plan_asks_only_for_missing_input(
    census: str, local_steps: int, asked: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    told = told_plan(tmp_path, capsys, census, training__local_steps=local_steps)
    assert told.endswith(f"The round time is unknown because the training time at rank 2, 8 is unknown: pass {asked}.")


def test_a_plan_names_sites_too_small_for_secure_aggregation(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    masks = {"masked": True, "method": "raflora-factors"}
    changes = {"aggregation": masks, "rounds__min_clients": 4, "rounds__quorum": 3, "training__batch_size": 32}
    told = told_plan(tmp_path, capsys, "--site a=8:80 --site b=8:97 --site c=8:900 --site d=8:900", **changes)
    assert "a: cannot join: its records fill 3 batches of 32, but secure aggregation needs 4" in told
    assert "`raflora set training.batch_size=20`" in told
    assert "b: cannot join" not in told


def test_a_private_federation_takes_small_sites(tmp_path, capsys):
    config = {
        "model_type": "llama",
        "hidden_size": 64,
        "intermediate_size": 64,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "vocab_size": 99,
    }
    (tmp_path / "config.json").write_text(json.dumps(config))
    census = ("--sites", "8x3", "--examples", "20")
    assert main(["plan", "--model", str(tmp_path), "--task", "causal-lm", "--epsilon", "8", *census]) == 0
    assert "cannot join" not in capsys.readouterr().out


def test_a_plan_says_which_ranks_are_lowered(tmp_path, capsys):
    assert "lower rank 512 to 8." in told_plan(tmp_path, capsys, "--sites 2x5,512x2")
    assert "lower rank" not in told_plan(tmp_path, capsys, "--sites 2x5,8x2")
