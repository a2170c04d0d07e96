"""`raflora export --push-to`: the files that reach the Hub, and the errors when the upload is not possible.

The tests use a fake Hub over real HTTP, never the real Hub. huggingface_hub reads its endpoint and token at import,
so each export runs in a separate process.
"""

import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from canned_coordinator import Canned, serving
from canned_hub import CannedHub, serving_hub

pytestmark = pytest.mark.search

pytest.importorskip("huggingface_hub")
TOKEN = "hf_a_token_of_nobody"  # noqa: S105


def push(folder: Path, *flags: str, **environment: str) -> subprocess.CompletedProcess[str]:
    canned = Canned()
    canned.publish(rank=4)
    with serving(canned) as address:
        return subprocess.run(
            [
                *(sys.executable, "-m", "raflora.cli.main", "export", str(folder), "--coordinator", address),
                *("--push-to", "ada/moods", *flags),
            ],
            capture_output=True,
            text=True,
            check=False,
            timeout=100,
            env={
                "PYTHONPATH": str(Path(__file__).parents[2]),
                "HF_HOME": str(folder.parent / "home"),
                "HF_HUB_DISABLE_TELEMETRY": "1",
                **environment,
            },
        )


@pytest.mark.nightly
@pytest.mark.parametrize("private", [True, False])
def test_the_folder_reaches_the_hub_and_nothing_else_does(private: bool, tmp_path: Path) -> None:
    folder = tmp_path / "adapter"
    hub = CannedHub()
    folder.mkdir()
    (folder / "patients.csv").write_text("secret")
    with serving_hub(hub) as address:
        ended = push(folder, "--overwrite", *(["--public"] * (not private)), HF_ENDPOINT=address, HF_TOKEN=TOKEN)
    assert ended.returncode == 0, ended.stderr
    assert f"uploaded to {hub.address}/ada/moods" in ended.stdout
    assert hub.created[0]["name"] == "moods"
    assert hub.is_private is private
    names = {"README.md", "adapter_config.json", "adapter_model.safetensors", "raflora.json"}
    assert hub.files.keys() == names
    assert all(hub.files[name] == (folder / name).read_bytes() for name in names)
    assert b"PeftModel.from_pretrained(base, 'ada/moods')" in hub.files["README.md"]
    assert hub.tokens == {f"Bearer {TOKEN}"}


@pytest.mark.parametrize("flags", [(), ("--private",), ("--public",)])
def test_an_existing_public_repository_gets_nothing_unasked(flags: tuple[str, ...], tmp_path: Path) -> None:
    hub = CannedHub(is_private=False)
    with serving_hub(hub) as address:
        ended = push(tmp_path / "adapter", *flags, HF_ENDPOINT=address, HF_TOKEN=TOKEN)
    assert (ended.returncode, bool(hub.files)) == ((0, True) if "--public" in flags else (1, False))
    assert ("this repository is public" in ended.stderr) is not bool(hub.files)


@pytest.mark.nightly
def test_warnings_do_not_wait_for_the_json_report_after_the_upload(tmp_path: Path) -> None:
    with serving_hub(CannedHub()) as address:
        ended = push(tmp_path / "adapter", "--format=json", HF_ENDPOINT=address, HF_TOKEN=TOKEN)
    warnings = json.loads(ended.stdout)["warnings"]
    assert warnings
    assert set(warnings) <= set(ended.stderr.splitlines())


@pytest.mark.parametrize("status", [401, 403, 500])
def test_a_rejected_upload_keeps_the_folder_and_prints_one_line(status: int, tmp_path: Path) -> None:
    with serving_hub(CannedHub(status=status)) as address:
        ended = push(tmp_path / "adapter", HF_ENDPOINT=address, HF_TOKEN=TOKEN)
    assert ended.returncode == 1
    assert len(ended.stderr.strip().splitlines()) == 1, ended.stderr
    assert "--push-to ada/moods: the upload failed: " in ended.stderr
    assert "`hf upload ada/moods" in ended.stderr
    assert TOKEN not in ended.stderr
    assert (tmp_path / "adapter" / "adapter_model.safetensors").is_file()


def test_an_unreachable_hub_is_reported_in_one_line(tmp_path: Path) -> None:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))  # bound but not listening, so connections are refused
        ended = push(tmp_path / "adapter", HF_ENDPOINT=f"http://127.0.0.1:{reserved.getsockname()[1]}", HF_TOKEN=TOKEN)
    assert ended.returncode == 1
    assert len(ended.stderr.strip().splitlines()) == 1, ended.stderr
    assert "the upload failed" in ended.stderr


@pytest.mark.parametrize(
    ("environment", "said"),
    [({}, "not logged in; run `hf auth login`"), ({"HF_HUB_OFFLINE": "1"}, "HF_HUB_OFFLINE is set")],
)
def test_nothing_is_exported_when_logged_out_or_offline(environment: dict[str, str], said: str, tmp_path: Path) -> None:
    with serving_hub(CannedHub()) as address:
        ended = push(tmp_path / "adapter", HF_ENDPOINT=address, **environment)
    assert ended.returncode == 1
    assert said in ended.stderr
    assert not (tmp_path / "adapter").exists()
