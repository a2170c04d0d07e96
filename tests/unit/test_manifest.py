"""The manifest: one digest over everything that coordinator and workers must agree on, fixed at initialization."""

import json
from pathlib import Path
from typing import Any

import pytest
from coordinators import BASE_MODEL, SPEC, config_of

from raflora.common.errors import BaseModelMismatch, ConfigError, CorruptStore, SpecMismatch
from raflora.common.lora.adapter import AdapterSpec, ModuleShape
from raflora.common.lora.codec import Layout, WireDtype
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.methods import METHODS
from raflora.coordinator.federation.rules import RankPolicy
from raflora.coordinator.initialization import check_base_model, check_spec
from raflora.coordinator.manifest import Manifest, read_spec_file
from raflora.coordinator.settings_checks import check_download, check_unchanged
from raflora.coordinator.settings_rules import rules_of


def manifest_of(folder: Path, **changes: Any) -> Manifest:
    return Manifest.of(config_of(folder, **changes), SPEC, BASE_MODEL)


def test_a_manifest_round_trips_through_its_content(tmp_path: Path) -> None:
    manifest = manifest_of(
        tmp_path,
        ranks__policy="table",
        ranks__table=[{"client": "gpu-*", "rank": 8}],
        aggregation__weight_floor=0.25,
    )
    again = Manifest.from_content(manifest.content)
    assert (again.ranks, again.aggregation, again.training) == (manifest.ranks, manifest.aggregation, manifest.training)
    assert (again.spec, again.base_model_digest) == (manifest.spec, manifest.base_model_digest)
    assert (again.content, again.digest) == (manifest.content, manifest.digest)


def test_operational_settings_do_not_change_the_digest(tmp_path: Path) -> None:
    plain = manifest_of(tmp_path)
    elsewhere = manifest_of(
        tmp_path / "elsewhere",
        adapter__spec="spec.json",
        aggregation__processes=3,
        server__listen="127.0.0.1:1",
        store__keep_rounds=9,
        export_dir="out",
    )
    assert elsewhere.digest == plain.digest


@pytest.mark.parametrize(
    "changes",
    [{"rounds__seed": 12}, {"training__learning_rate": 0.2}, {"adapter__wire_dtype": "bfloat16"}, {"name": "letters"}],
)
def test_settings_that_affect_results_change_the_digest(tmp_path: Path, changes: dict[str, Any]) -> None:
    assert manifest_of(tmp_path, **changes).digest != manifest_of(tmp_path).digest


def test_a_format_of_a_newer_version_is_refused(tmp_path: Path) -> None:
    fields = json.loads(manifest_of(tmp_path).content) | {"format": 2}
    with pytest.raises(CorruptStore, match="format 2, but this version reads 1; upgrade raflora"):
        Manifest.from_content(json.dumps(fields).encode())


def test_a_setting_of_a_newer_version_is_refused(tmp_path: Path) -> None:
    fields = json.loads(manifest_of(tmp_path).content)
    fields["aggregation"]["novelty"] = 3
    with pytest.raises(
        CorruptStore, match=r"novelty: .*; a newer version created this federation, so run that version"
    ):
        Manifest.from_content(json.dumps(fields).encode())


def test_only_operational_settings_can_change_after_initialization(tmp_path: Path) -> None:
    manifest = manifest_of(tmp_path)
    check_unchanged(manifest, config_of(tmp_path, server__listen="127.0.0.1:1", aggregation__processes=2))
    check_unchanged(manifest, config_of(tmp_path, rounds__quorum=1, rounds__round_deadline_seconds=7.0))
    with pytest.raises(
        ConfigError, match=r"training.learning_rate: 0.2, but federation 'digits' was initialized with 0.1"
    ):
        check_unchanged(manifest, config_of(tmp_path, training__learning_rate=0.2))


def test_a_federation_that_predates_the_download_setting_keeps_its_digest(tmp_path: Path) -> None:
    manifest = manifest_of(tmp_path)
    # The digest that commit 11a0a0f computes for these settings.
    assert manifest.digest == "50ee67df8ccfc2ae163bbf695b1d619c753b402d7963a16aa75f3222839d4cb2"
    assert manifest_of(tmp_path, adapter__download="slice").digest == manifest.digest
    whole = manifest_of(tmp_path, adapter__download="whole")
    assert Manifest.from_content(whole.content).adapter.download == "whole"
    with pytest.raises(
        ConfigError, match=r"adapter.download: 'whole', but federation 'digits' was initialized with 'slice'"
    ):
        check_unchanged(manifest, config_of(tmp_path, adapter__download="whole"))
    with pytest.raises(ConfigError, match=r"adapter.download: 'slice', but .* initialized with 'whole'"):
        check_unchanged(whole, config_of(tmp_path))


@pytest.mark.parametrize("method", sorted(METHODS))
def test_downloading_the_full_adapter_requires_a_method_that_averages_changes(method: str) -> None:
    check_download("slice", MethodOptions(method))
    if method in ("raflora", "raflora-factors", "core"):
        check_download("whole", MethodOptions(method))
        return
    with pytest.raises(ConfigError, match=f'adapter.download = "whole": {method} would average away'):
        check_download("whole", MethodOptions(method))


@pytest.mark.parametrize(
    ("scaling", "factors"),
    [("constant", [8.0, 8.0]), ("alpha_over_rank", [4.0, 1.0]), ("alpha_over_sqrt_rank", [8 / 2**0.5, 8 / 8**0.5])],
)
def test_scaling_follows_the_rule(tmp_path: Path, scaling: str, factors: list[float]) -> None:
    manifest = manifest_of(tmp_path, adapter__scaling=scaling, adapter__lora_alpha=8.0)
    assert [manifest.scaling(2), manifest.scaling(8)] == pytest.approx(factors)


@pytest.mark.parametrize(
    ("decay", "rates"),
    [("constant", [1.0, 1.0, 1.0]), ("linear", [1.0, 0.6, 0.2]), ("cosine", [1.0, 0.6, 0.2])],
)
def test_the_learning_rate_decays_over_the_rounds(tmp_path: Path, decay: str, rates: list[float]) -> None:
    manifest = manifest_of(
        tmp_path,
        rounds__num_rounds=3,
        training__learning_rate=1.0,
        training__decay=decay,
        training__final_fraction=0.2,
    )
    assert [manifest.learning_rate(number) for number in (1, 2, 3)] == pytest.approx(rates)


def test_the_learning_rate_schedule_follows_the_current_number_of_rounds(tmp_path: Path) -> None:
    manifest = manifest_of(tmp_path, rounds__num_rounds=3, training__learning_rate=1.0, training__final_fraction=0.2)
    rates = [manifest.plan(number, "ada", num_rounds=5).learning_rate for number in (1, 3, 4, 5)]
    assert rates == pytest.approx([1.0, 0.6, 0.4, 0.2])


def test_a_single_round_uses_the_full_learning_rate(tmp_path: Path) -> None:
    assert manifest_of(tmp_path, rounds__num_rounds=1).learning_rate(1) == pytest.approx(0.1)


def test_every_client_and_round_gets_a_distinct_31_bit_seed(tmp_path: Path) -> None:
    manifest = manifest_of(tmp_path)
    seeds = [manifest.plan(number, client).seed for number in (1, 2) for client in ("ada", "bob")]
    assert len(set(seeds)) == 4
    assert all(0 <= seed < 1 << 31 for seed in seeds)
    assert manifest.plan(1, "ada").seed == seeds[0]


@pytest.mark.parametrize(("method", "freezes"), [("raflora", False), ("ffa-lora", True)])
def test_a_method_that_freezes_lora_A_says_so_in_every_plan(tmp_path: Path, method: str, freezes: bool) -> None:
    manifest = manifest_of(tmp_path, aggregation__method=method)
    assert (manifest.freezes_lora_A, manifest.plan(1, "ada").freezes_lora_A) == (freezes, freezes)


def test_the_layout_uses_the_wire_dtype(tmp_path: Path) -> None:
    manifest = manifest_of(tmp_path, adapter__wire_dtype="bfloat16")
    assert manifest.layout(3) == Layout(SPEC, 3, WireDtype.BFLOAT16)


def test_the_layout_cache_is_bounded(tmp_path: Path) -> None:
    manifest = manifest_of(tmp_path)
    assert manifest.layout(3) is manifest.layout(3)
    assert [manifest.layout(rank).rank for rank in range(1, 30)] == list(range(1, 30))
    assert len(manifest._layouts) <= 8


def test_the_rules_hold_the_settings_of_the_state_machine(tmp_path: Path) -> None:
    changes = {"ranks__policy": "cycle", "ranks__levels": [2, 4], "rounds__quorum": 2}
    manifest = manifest_of(tmp_path, **changes)
    rules = rules_of(manifest)
    assert rules == rules_of(config_of(tmp_path, **changes)), "`raflora plan` must use the same rules"
    assert (rules.num_rounds, rules.global_rank, rules.min_clients, rules.quorum) == (2, 8, 3, 2)
    assert (rules.rank_policy, rules.rank_levels) == (RankPolicy.CYCLE, (2, 4))


# ---------------------------------------------------------------- what must match


def test_a_spec_mismatch_names_the_differing_layers(tmp_path: Path) -> None:
    manifest = manifest_of(tmp_path)
    check_spec(manifest, AdapterSpec(SPEC.modules[::-1], SPEC.tensors[::-1]), "ada")
    with pytest.raises(SpecMismatch, match=r"ada: .* missing \['encoder.1.dense'\], unexpected none"):
        check_spec(manifest, AdapterSpec(SPEC.modules[:1], SPEC.tensors), "ada")
    other = (ModuleShape("encoder.0.query", 16, 13), SPEC.modules[1])
    with pytest.raises(SpecMismatch, match=r"in_features=13.*expected .*in_features=12"):
        check_spec(manifest, AdapterSpec(other, SPEC.tensors), "ada")


def test_an_unset_base_model_accepts_any_and_a_set_one_only_itself() -> None:
    check_base_model("", BASE_MODEL, "ada")
    check_base_model(BASE_MODEL, BASE_MODEL, "ada")
    with pytest.raises(BaseModelMismatch, match=f"ada: base model abc, but this federation trains {BASE_MODEL[:12]}"):
        check_base_model(BASE_MODEL, "abc", "ada")


def test_a_spec_file_is_read(tmp_path: Path) -> None:
    file = tmp_path / "spec.json"
    content = {
        "base_model_digest": BASE_MODEL,
        "modules": [
            {"name": m.name, "out_features": m.out_features, "in_features": m.in_features} for m in SPEC.modules
        ],
        "tensors": [{"name": t.name, "shape": list(t.shape)} for t in SPEC.tensors],
    }
    file.write_text(json.dumps(content))
    assert read_spec_file(file) == (SPEC, BASE_MODEL)


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"modules": 3}', '{"modules": [{}], "tensors": []}'])
def test_an_invalid_spec_file_is_rejected(tmp_path: Path, text: str) -> None:
    file = tmp_path / "spec.json"
    file.write_text(text)
    with pytest.raises(ConfigError, match=r"adapter.spec: .*spec.json is not a file written by `raflora spec`"):
        read_spec_file(file)
