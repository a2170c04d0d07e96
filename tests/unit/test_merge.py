"""`raflora.merge` on standalone adapters, checked against dense products."""

import doctest
import json
import subprocess
import sys
from math import sqrt
from pathlib import Path
from typing import Any, get_args

import numpy as np
import pytest
from dense_reference import Client, flexlora, truncated
from dense_reference import raflora as dense_raflora
from ml_dtypes import bfloat16
from safetensors.numpy import load_file, save_file

import raflora
from raflora.common.errors import AdapterMismatch, BaseModelMismatch, ConfigError, InvalidRequest, NotFinite, WrongRank
from raflora.coordinator.aggregation.methods import METHODS
from raflora.merging import Method

LAYER = "model.layers.0.q_proj"
OUT = 12
IN = 10


def trained(seed: int, rank: int, num_examples: int = 1) -> Client:
    draw = np.random.default_rng(seed)
    return Client(draw.normal(size=(OUT, rank)), draw.normal(size=(rank, IN)), num_examples)


def state_of(client: Client, layer: str = LAYER, dtype: Any = np.float32) -> dict[str, Any]:
    key = f"base_model.model.{layer}"
    return {f"{key}.lora_A.weight": client.A.astype(dtype), f"{key}.lora_B.weight": client.B.astype(dtype)}


def save_adapter(folder: Path, client: Client, state: dict[str, Any] | None = None, **config: Any) -> Path:
    folder.mkdir()
    save_file(state or state_of(client), folder / "adapter_model.safetensors")
    told = {"peft_type": "LORA", "r": client.rank, "lora_alpha": client.rank, "base_model_name_or_path": "org/model"}
    (folder / "adapter_config.json").write_text(json.dumps({**told, **config}))
    return folder


def update_in(folder: Path) -> np.ndarray[Any, Any]:
    """Return the weight update of the adapter in `folder`, by PEFT's formula."""
    config = json.loads((folder / "adapter_config.json").read_text())
    state = load_file(folder / "adapter_model.safetensors")
    A, B = (state[f"base_model.model.{LAYER}.lora_{factor}.weight"].astype(float) for factor in "AB")
    return np.asarray(config["lora_alpha"] / (sqrt(len(A)) if config["use_rslora"] else len(A)) * B @ A)


def test_folders_with_different_ranks_and_scalings_are_merged(tmp_path: Path) -> None:
    large = trained(1, 6, 300)
    small = trained(2, 2, 1200)
    one = save_adapter(tmp_path / "a", large, lora_alpha=12)
    other = save_adapter(tmp_path / "b", small, lora_alpha=3, use_rslora=True)
    scaled = [Client(large.B, large.A, 300, scaling=2.0), Client(small.B, small.A, 1200, scaling=3 / sqrt(2))]

    merged = raflora.merge({str(one): 300, other: 1200})
    merged.save(tmp_path / "merged")

    expected = truncated(dense_raflora(scaled, np.zeros((OUT, 6)), np.zeros((6, IN))), 6)
    assert merged.rank == 6
    np.testing.assert_allclose(update_in(tmp_path / "merged"), expected, atol=1e-4)
    assert json.loads((tmp_path / "merged/adapter_config.json").read_text())["base_model_name_or_path"] == "org/model"
    assert [(part.low, part.high, part.owners) for part in merged.report.partitions] == [
        (0, 2, (str(one), str(other))),
        (2, 6, (str(one),)),
    ]
    assert f"3-6    {merged.report.partitions[1].energy_share:.1%}  {one}" in str(merged.report)


def test_the_result_can_be_saved_at_any_rank_and_lora_alpha(tmp_path: Path) -> None:
    one = trained(1, 6, 1)
    other = trained(2, 2, 1)
    adapters = {
        raflora.AdapterState(state_of(one), {"lora_alpha": 6}): 1,
        raflora.AdapterState(state_of(other), {"lora_alpha": 2}): 1,
    }
    average = flexlora([one, other])
    merged = raflora.merge(adapters, method="flexlora", rank=8)
    for rank, alpha, use_rslora in ((8, None, False), (3, None, False), (3, 16, False), (1, 5, True)):
        cut = merged.at_rank(rank, lora_alpha=alpha, use_rslora=use_rslora)
        cut.save(tmp_path / "cut", overwrite=True)
        assert cut.rank == rank
        np.testing.assert_allclose(update_in(tmp_path / "cut"), truncated(average, rank), atol=1e-4)
    raflora.merge(adapters, method="flexlora", rank=3).save(tmp_path / "three")
    np.testing.assert_allclose(update_in(tmp_path / "three"), truncated(average, 3), atol=1e-4)
    with pytest.raises(WrongRank, match="has the ranks 1 to 8"):
        merged.at_rank(9)


def test_rank_and_alpha_patterns_are_applied_per_layer(tmp_path: Path) -> None:
    up = "model.layers.0.up_proj"
    down = "model.layers.1.up_proj"
    client = trained(1, 4)
    wide = trained(2, 8)
    narrow = trained(3, 2)
    state = state_of(client) | state_of(wide, up) | state_of(narrow, down)
    patterns = {"rank_pattern": {"layers.0.up_proj": 8, "up_proj": 2}, "alpha_pattern": {"up_proj": 16}}
    folder = save_adapter(tmp_path / "a", client, state, lora_alpha=4, **patterns)
    merged = raflora.merge({folder: 5})
    assert merged.rank == 8
    result = merged.state_dict()
    for layer, expected in ((LAYER, client.update()), (up, 2 * wide.update()), (down, 8 * narrow.update())):
        A, B = (result[f"base_model.model.{layer}.lora_{factor}.weight"] for factor in "AB")
        np.testing.assert_allclose(B @ A, expected, atol=1e-4)


def test_untrained_ranks_keep_the_values_of_the_previous_adapter(tmp_path: Path) -> None:
    before = raflora.merge({raflora.AdapterState(state_of(trained(1, 6)), {"lora_alpha": 6}): 1})
    small = raflora.AdapterState(state_of(trained(2, 2)), {"lora_alpha": 2}, name="small")
    merged = raflora.merge({small: 7}, previous=before)
    kept = before.state_dict(), before.at_rank(2).state_dict()
    tail = _product(kept[0]) - _product(kept[1])
    np.testing.assert_allclose(_product(merged.state_dict()), trained(2, 2).update() + tail, atol=1e-4)
    before.at_rank(6, lora_alpha=3).save(tmp_path / "before")
    from_folder = raflora.merge({small: 7}, previous=tmp_path / "before")
    np.testing.assert_allclose(_product(from_folder.state_dict()), _product(merged.state_dict()), atol=1e-4)


def _product(state: dict[str, Any]) -> np.ndarray[Any, Any]:
    A, B = (state[f"base_model.model.{LAYER}.lora_{factor}.weight"].astype(float) for factor in "AB")
    return np.asarray(B @ A)


def test_every_method_merges(tmp_path: Path) -> None:
    assert set(get_args(Method)) == METHODS.keys() - {"core"}  # "core" does not merge LoRA factors
    shared = trained(1, 6)
    average = flexlora([shared, Client(shared.B[:, :2] * 3, shared.A[:2], 1)])
    adapters = {
        raflora.AdapterState(state_of(shared), {"lora_alpha": 6}): 1,
        raflora.AdapterState(state_of(Client(shared.B[:, :2] * 3, shared.A[:2], 1)), {"lora_alpha": 2}): 1,
    }
    for method in get_args(Method):
        merged = raflora.merge(adapters, method=method, energy_threshold=0.9 if method == "florist" else 0.99)
        total = _product(merged.state_dict())
        if merged.base_change is not None:
            merged.base_change.save(tmp_path / method)
            total = total + update_in(tmp_path / method)
        if method in {"flexlora", "flora", "fedex-lora", "ffa-lora"}:
            np.testing.assert_allclose(total, average, atol=1e-4, err_msg=method)
        assert np.abs(total).max() > 0.1, method


@pytest.mark.parametrize("dtype", [np.float64, np.float16, bfloat16])
def test_other_dtypes_are_accepted(tmp_path: Path, dtype: Any) -> None:
    client = trained(1, 3)
    merged = raflora.merge({save_adapter(tmp_path / "a", client, state_of(client, dtype=dtype)): 1})
    np.testing.assert_allclose(_product(merged.state_dict()), client.update(), atol=0.1)


def _refused(tmp_path: Path, kind: type[Exception], words: str, **changes: Any) -> None:
    good = save_adapter(tmp_path / "good", trained(1, 4))
    bad = save_adapter(tmp_path / "bad", trained(2, 2), **changes)
    with pytest.raises(kind, match=words):
        raflora.merge({good: 1, bad: 1})


def test_incompatible_adapters_are_rejected_with_the_reason(tmp_path: Path) -> None:
    client = trained(2, 2)
    cases: list[tuple[type[Exception], str, dict[str, Any]]] = [
        (AdapterMismatch, r"good: layers differ from .*bad: missing \['x'\]", {"state": state_of(client, "x")}),
        (
            BaseModelMismatch,
            "trained on 'org/model', but .* pass base_model=NAME",
            {"base_model_name_or_path": "org/b"},
        ),
        (AdapterMismatch, "q_proj has rank 2, but its config says 3", {"r": 3}),
        (AdapterMismatch, "bad: trained with use_dora", {"use_dora": True}),
        (AdapterMismatch, "peft_type is 'LOHA'", {"peft_type": "LOHA"}),
        (AdapterMismatch, "lora_alpha is None", {"lora_alpha": None}),
        (AdapterMismatch, "is I32; one of F64", {"state": state_of(client, dtype=np.int32)}),
        (
            NotFinite,
            "bad: .*q_proj.lora_B.weight contains NaN",
            {"state": state_of(Client(client.B * np.nan, client.A, 1))},
        ),
        (AdapterMismatch, "the base models differ", {"state": state_of(Client(client.B[:5], client.A, 1))}),
    ]
    for number, (kind, words, changes) in enumerate(cases):
        (tmp_path / str(number)).mkdir()
        _refused(tmp_path / str(number), kind, words, **changes)


def test_duplicate_adapter_names_are_rejected() -> None:
    twice = [raflora.AdapterState(state_of(trained(seed, 2)), {"lora_alpha": 2}, "clinic") for seed in (1, 2)]
    with pytest.raises(InvalidRequest, match="two adapters are called 'clinic'; give each a unique name"):
        raflora.merge(dict.fromkeys(twice, 1))


def test_one_model_under_two_names_is_merged_if_base_model_is_given(tmp_path: Path) -> None:
    one = save_adapter(tmp_path / "a", trained(1, 2), base_model_name_or_path="/data/llama")
    other = save_adapter(tmp_path / "b", trained(2, 2), base_model_name_or_path="meta-llama/Llama-3.2-1B")
    merged = raflora.merge({one: 1, other: 1}, base_model="meta-llama/Llama-3.2-1B")
    assert merged.config["base_model_name_or_path"] == "meta-llama/Llama-3.2-1B"


def test_wrong_calls_say_what_to_do(tmp_path: Path) -> None:
    folder = save_adapter(tmp_path / "a", trained(1, 2))
    (tmp_path / "pickled").mkdir()
    (tmp_path / "pickled/adapter_model.bin").touch()
    calls: list[tuple[type[Exception], str, Any, dict[str, Any]]] = [
        (InvalidRequest, "num_examples, ...} is expected", [folder], {}),
        (InvalidRequest, "num_examples is 0", {folder: 0}, {}),
        (InvalidRequest, "num_examples is 1.5", {folder: 1.5}, {}),
        (InvalidRequest, r"int is not an adapter; pass a PEFT folder or raflora.AdapterState", {3: 1}, {}),
        (AdapterMismatch, "nowhere.*cannot be read", {"nowhere": 1}, {}),
        (AdapterMismatch, "a pickle, which can run code", {tmp_path / "pickled": 1}, {}),
        (ConfigError, "'fedavg' is not known; the methods are core, fedex-lora", {folder: 1}, {"method": "fedavg"}),
        (ConfigError, "flexlora has no weight floor", {folder: 1}, {"method": "flexlora", "weight_floor": 0.5}),
        (WrongRank, "is 12 x 10, so at most rank 10 fits", {folder: 1}, {"rank": 11}),
    ]
    for kind, words, adapters, more in calls:
        with pytest.raises(kind, match=words):
            raflora.merge(adapters, **more)


def test_the_package_imports_quickly_and_merges_without_torch_and_grpc(tmp_path: Path) -> None:
    save_adapter(tmp_path / "a", trained(1, 2))
    script = (
        "import sys, time; started = time.perf_counter()\n"
        "import raflora; seconds = time.perf_counter() - started\n"
        "assert seconds < 0.2 and 'numpy' not in sys.modules, seconds\n"
        f"raflora.merge({{{str(tmp_path / 'a')!r}: 1}})\n"
        "print(sorted({'torch', 'grpc'} & sys.modules.keys()))"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == ("[]\n", "")


def test_the_example_of_the_documentation_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for site, rank in (("clinic-a", 8), ("clinic-b", 4)):
        (tmp_path / site).mkdir()
        save_adapter(tmp_path / site / "adapter", trained(rank, rank))
    [example] = doctest.DocTestFinder().find(raflora.merge, "merge", globs={"raflora": raflora})
    assert doctest.DocTestRunner().run(example) == (0, 4)
