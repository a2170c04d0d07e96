"""`raflora export`: from the coordinator's stream to a stock PEFT folder."""

import json
from contextlib import closing
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
from canned_coordinator import Canned, adapter_of, serving
from safetensors.numpy import load_file

from raflora.cli.main import main
from raflora.cli.results import download
from raflora.cli.results.export import describe_export
from raflora.cli.support.connection import Connection
from raflora.cli.web.adapters import ExportCache, ExportFailed
from raflora.cli.web.follower import CoordinatorEndpoint
from raflora.common.errors import NothingPublished, WrongRank
from raflora.common.lora.codec import WireDtype, digest_of, encode
from raflora.common.reports.leakage import ATTACKS, counts_by_score, leakage_vector
from raflora.v1 import status_pb2
from raflora.worker.adapter_files.peft_format import CONFIG_FILE, WEIGHTS_FILE


@pytest.fixture
def canned() -> Canned:
    canned = Canned()
    canned.publish(rank=4)
    return canned


def export(folder: Path, address: str, *flags: str) -> int:
    return main(["export", str(folder), "--coordinator", address, *flags])


def offsets(canned: Canned) -> list[int]:
    """Return the offsets of the requests that named a digest."""
    asked = [r for r in canned.asked if isinstance(r, status_pb2.FetchAdapterRequest)]
    return [r.offset for r in asked if r.digest]


@pytest.mark.parametrize("dtype", list(WireDtype))
def test_the_folder_holds_the_published_adapter_under_pefts_names(
    dtype: WireDtype, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    canned = Canned()
    folder = tmp_path / "made" / "adapter"
    canned.publish(rank=4, dtype=dtype)
    folder.parent.mkdir()
    with serving(canned) as address:
        assert export(folder, address) == 0
    state = load_file(folder / WEIGHTS_FILE)
    expected = adapter_of(4)
    np.testing.assert_allclose(
        state["base_model.model.encoder.0.query.lora_B.weight"], expected.modules["encoder.0.query"].lora_B
    )
    np.testing.assert_allclose(
        state["base_model.model.encoder.0.query.lora_A.weight"],
        expected.modules["encoder.0.query"].lora_A,
        atol=1e-2,
    )
    assert state["base_model.model.classifier.weight"].shape == (3, 8)
    config = json.loads((folder / CONFIG_FILE).read_text())
    assert (config["r"], config["lora_alpha"], config["base_model_name_or_path"]) == (4, 8, "tiny-vit")
    told = capsys.readouterr().out
    assert "round 3, rank 4" in told
    assert "from_pretrained('tiny-vit', num_labels=2, ignore_mismatched_sizes=True)" in told
    assert "labels = ['cat', 'dog']" in told
    assert [path.name for path in folder.parent.iterdir()] == ["adapter"]  # no part file is left


@pytest.mark.parametrize(("global_rank", "warns"), [(8, True), (4, False)])
def test_a_truncated_export_warns(
    canned: Canned, tmp_path: Path, capsys: pytest.CaptureFixture[str], global_rank: int, warns: bool
) -> None:
    canned.status.global_rank = global_rank
    with serving(canned) as address:
        assert export(tmp_path / "adapter", address, "--rank", "4") == 0
    assert (f"warning: this export keeps 4 of {global_rank} ranks" in capsys.readouterr().out) is warns


def test_best_requests_the_best_adapter(canned: Canned, tmp_path: Path) -> None:
    canned.status.best.CopyFrom(status_pb2.BestAdapter(round=3, metric="accuracy", value=0.5, source="federated"))
    with serving(canned) as address:
        assert export(tmp_path / "adapter", address, "--best") == 0
    assert {r.best for r in canned.asked if isinstance(r, status_pb2.FetchAdapterRequest) and r.digest} == {True}
    assert (
        "The best result so far is from this adapter: accuracy 50.0 %"
        in (tmp_path / "adapter" / "README.md").read_text()
    )


def test_json_output_describes_the_export(canned: Canned, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = tmp_path / "adapter"
    with serving(canned) as address:
        assert export(folder, address, "--rank", "4", "--format", "json") == 0
    told = json.loads(capsys.readouterr().out)
    assert (told["folder"], told["round"], told["rank"], told["merged"]) == (str(folder), 3, 4, False)
    assert {file["name"]: file["size_bytes"] for file in told["files"]} == {
        path.name: path.stat().st_size for path in folder.iterdir()
    }
    assert told["weights_digest"] == sha256((folder / WEIGHTS_FILE).read_bytes()).hexdigest()
    assert told["load"][0] == "from peft import PeftModel"
    assert (told["serve"], told["uploaded_to"]) == ([], None)


@pytest.mark.parametrize(("task", "writes_text"), [("causal-lm", True), ("image-classification", False)])
async def test_the_dashboards_export_points_to_the_sites_audits(canned, tmp_path, task, writes_text):
    canned.header.task = task
    with serving(canned) as address:
        report = await describe_export(tmp_path / "adapter", Connection(coordinator=address), best=False)
    assert ("after their `raflora audit`" in str(report["warnings"])) == writes_text


@pytest.mark.search
def test_the_dashboard_warns_of_the_latest_rounds_leakage_and_names_the_command(canned):
    scores = np.linspace(0, 1, 200)
    leakage = leakage_vector(dict.fromkeys(ATTACKS, counts_by_score(scores + 1, scores)), None)
    canned.latest_header = status_pb2.AdapterHeader(privacy={"leakage": leakage})
    canned.latest_header.MergeFrom(canned.header)
    canned.status.best.round = 3
    with serving(canned) as address, closing(ExportCache(CoordinatorEndpoint(address, None))) as cache:
        offer = cache.export("digest", "pets", best=True)
        assert "round 3 was not tested" in str(offer.report["warnings"])
        with pytest.raises(ExportFailed, match="run `raflora export FOLDER --best --accept untested`"):
            cache.download(offer)


def test_json_output_includes_the_vllm_command(
    canned: Canned, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    canned.header.task = "causal-lm"
    del canned.header.modules_to_save[:]
    bare = replace(adapter_of(4), tensors={})
    canned.adapter = encode(bare)
    canned.header.digest = digest_of(canned.adapter)
    canned.header.size_bytes = len(canned.adapter)
    worker = tmp_path / "worker.toml"
    worker.write_text('[model]\npath = "m"\n[data]\ntrain = "t.csv"\nchat = true\n')
    with serving(canned) as address:
        assert export(tmp_path / "served", address, "--for", "vllm", "--format", "json") == 0
        told = json.loads(capsys.readouterr().out)
        assert export(tmp_path / "chat", address, "--worker", str(worker)) == 0
    capsys.readouterr()
    assert main(["export", str(tmp_path / "again"), "--from", str(tmp_path / "chat"), "--for", "vllm"]) == 0
    assert "/v1/chat/completions" in capsys.readouterr().out, "the folder records the chat format"
    assert (told["rank"], told["written_rank"]) == (4, 8)
    assert told["serve"][0].startswith("vllm serve tiny-vit --enable-lora --max-lora-rank 8")
    unknown, layers, request, audits = (each for each in told["warnings"] if "records no scores" not in each)
    assert "after their `raflora audit`" in audits
    assert "'tiny-vit' is neither a local folder nor a Hub ID (USER/NAME); pass --model" in unknown
    assert "the adapter targets query, value" in layers
    assert "with --worker WORKER.TOML" in request


def test_the_given_base_model_name_is_used_in_every_file(
    canned: Canned, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = tmp_path / "adapter"
    again = tmp_path / "again"
    with serving(canned) as address:
        assert export(folder, address, "--model", "org/vit") == 0
    assert "warning" not in capsys.readouterr().out
    assert main(["export", str(again), "--from", str(folder)]) == 0
    for made in (folder, again):
        assert json.loads((made / CONFIG_FILE).read_text())["base_model_name_or_path"] == "org/vit"
        assert json.loads((made / "raflora.json").read_text())["base_model"] == "org/vit"
        card = (made / "README.md").read_text()
        assert 'base_model: "org/vit"' in card
        assert "tiny-vit" not in card


def test_a_local_base_model_path_appears_only_in_the_printed_code(
    canned: Canned, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    base = tmp_path / "models" / "vit"
    folder = tmp_path / "adapter"
    base.mkdir(parents=True)
    with serving(canned) as address:
        assert export(folder, address, "--model", str(base)) == 0
    assert f"from_pretrained('{base}'" in capsys.readouterr().out
    assert json.loads((folder / CONFIG_FILE).read_text())["base_model_name_or_path"] == "vit"
    for name in (CONFIG_FILE, "README.md", "raflora.json"):
        assert str(tmp_path) not in (folder / name).read_text()


def test_a_local_base_model_path_does_not_replace_the_hub_id(
    canned: Canned, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    base = tmp_path / "base"
    folder = tmp_path / "adapter"
    again = tmp_path / "again"
    base.mkdir()
    with serving(canned) as address:
        assert export(folder, address, "--model", "org/vit") == 0
    capsys.readouterr()
    assert main(["export", str(again), "--from", str(folder), "--model", str(base)]) == 0
    assert f"from_pretrained('{base}'" in capsys.readouterr().out
    assert json.loads((again / CONFIG_FILE).read_text())["base_model_name_or_path"] == "org/vit"


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        (("--best", "--from", "x"), "--best needs a coordinator, so it cannot be combined with --from"),
        (("--merged",), "--merged needs --model BASE"),
        (("--merged", "--model", "x", "--pad-to", "8"), "--pad-to is for adapters"),
        (("--dtype", "float16"), "and require --merged"),
        (("--offline",), "and require --merged"),
        (("--for", "vllm", "--pad-to", "9"), "vLLM supports the ranks 8, 16, 32"),
        (("--private",), "--private requires --push-to"),
        (("--push-to", "no-user"), "expected USER/REPOSITORY"),
        (("--push-to", "../x"), "expected USER/REPOSITORY"),
        (("--for", "tgi"), "vllm"),
    ],
)
def test_invalid_flags_are_refused_before_any_request(
    canned: Canned, flags: tuple[str, ...], said: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with serving(canned) as address:
        assert export(tmp_path / "adapter", address, *flags) == 2
    assert said in capsys.readouterr().err
    assert canned.asked == []


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        (("--for", "vllm"), "task is 'image-classification'"),
        (("--pad-to", "2"), "the adapter has rank 4; to truncate it, use --rank 2"),
    ],
)
def test_an_impossible_export_format_leaves_no_files(
    canned: Canned, flags: tuple[str, ...], said: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with serving(canned) as address:
        assert export(tmp_path / "adapter", address, *flags) != 0
    assert said in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_features_are_not_merged_and_the_lines_say_how_to_load_them(
    canned: Canned, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    canned.header.task = "feature-classification"
    with serving(canned) as address:
        assert export(tmp_path / "merged", address, "--merged", "--model", "x") == 1
        assert "transformers cannot load the model type" in capsys.readouterr().err
        assert export(tmp_path / "adapter", address) == 0
    assert "from raflora.worker.trainer.tasks.features import FeatureClassifier" in capsys.readouterr().out


def test_the_rank_is_sent_to_the_coordinator(canned: Canned, tmp_path: Path) -> None:
    canned.publish(rank=2)
    with serving(canned) as address:
        assert export(tmp_path / "adapter", address, "--rank", "2") == 0
    assert {r.lora_rank for r in canned.asked if isinstance(r, status_pb2.FetchAdapterRequest)} == {2}


def test_a_folder_that_holds_files_is_left_alone(
    canned: Canned, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "mine.txt").write_text("mine")
    with serving(canned) as address:
        assert export(tmp_path, address) == 2
        assert "is not empty; choose another folder or pass --overwrite" in capsys.readouterr().err
        assert canned.asked == []
        assert export(tmp_path, address, "--overwrite") == 0
    assert (tmp_path / "mine.txt").read_text() == "mine"
    assert "README.md" in {path.name for path in tmp_path.iterdir()}
    assert (tmp_path / WEIGHTS_FILE).exists()


def test_a_file_is_refused_as_the_output_folder(canned: Canned, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.touch()
    with serving(canned) as address:
        assert export(file, address, "--overwrite") == 2


def test_an_interrupted_download_resumes_at_its_offset(canned: Canned, tmp_path: Path) -> None:
    canned.break_off_after = 500
    with serving(canned) as address:
        assert export(tmp_path / "adapter", address) == 0
    assert offsets(canned) == [0, 500]


def test_the_next_run_resumes_where_the_last_one_stopped(
    canned: Canned, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(download, "RETRY_SECONDS", ())  # give up at the first failure
    canned.break_off_after = 500
    with serving(canned) as address:
        assert export(tmp_path / "adapter", address) == 4
        assert not (tmp_path / "adapter").exists()
        assert export(tmp_path / "adapter", address) == 0
    assert offsets(canned) == [0, 500]


def test_damaged_bytes_are_noticed_and_no_folder_is_made(
    canned: Canned, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    canned.adapter = canned.adapter[:-1] + b"!"
    with serving(canned) as address:
        assert export(tmp_path / "adapter", address) == 1
    assert "published adapter" in capsys.readouterr().err
    assert not (tmp_path / "adapter").exists()


def test_a_header_that_does_not_match_the_adapter_is_detected(
    canned: Canned, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    canned.header.lora_rank = 3
    with serving(canned) as address:
        assert export(tmp_path / "adapter", address) == 1
    assert "does not match its header" in capsys.readouterr().err
    assert not (tmp_path / "adapter").exists()


@pytest.mark.parametrize("digest", ["../../evil", "A" * 64, ""])
def test_an_invalid_digest_never_becomes_a_file_name(canned: Canned, digest: str, tmp_path: Path) -> None:
    canned.header.digest = digest
    with serving(canned) as address:
        assert export(tmp_path / "adapter", address) == 3
    assert list(tmp_path.iterdir()) == []


def test_nothing_published_yet_says_so(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with serving(Canned(error=NothingPublished("round 1 is still open"))) as address:
        assert export(tmp_path / "adapter", address) == 3
    # gRPC may log before this line, because the event loop of the in-process server has just closed.
    assert capsys.readouterr().err.splitlines()[-1].startswith("round 1 is still open; `raflora status`")


def test_an_unavailable_rank_is_refused(tmp_path: Path) -> None:
    with serving(Canned(error=WrongRank("rank 64: the global adapter has the ranks 1 to 32"))) as address:
        assert export(tmp_path / "adapter", address, "--rank", "64") == 3
