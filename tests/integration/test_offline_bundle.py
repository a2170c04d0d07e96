"""The page for offline sites, run as written: it needs the package index and the model hub, the site neither."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from huggingface_hub import constants

from raflora.common.version import software_version
from raflora.worker.trainer.model.base_model import _DOWNLOADED, digest_of_weights

pytestmark = [pytest.mark.torch, pytest.mark.nightly, pytest.mark.timeout(1500)]

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/how-to/offline.md").read_text(encoding="utf-8")
PACKAGES, MODEL, CHECKSUMS, VERIFY, INSTALL, DIGEST = re.findall(r"(?ms)^```sh\n(.*?)^```$", PAGE)


def bash(script: str, folder: Path, *, is_offline: bool = False) -> str:
    """Run commands without this checkout on Python's path. Offline, pip has no index, links or cache."""
    environment = {name: text for name, text in os.environ.items() if name != "PYTHONPATH"}
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    if is_offline:
        environment = {"PATH": environment["PATH"], "PIP_CONFIG_FILE": os.devnull, "PIP_NO_CACHE_DIR": "1"}
    environment["PIP_COMPILE"] = "0"  # compiling every module is half of an installation's time
    done = subprocess.run(
        ["bash", "-ec", script], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.skipif(constants.HF_HUB_OFFLINE, reason="HF_HUB_OFFLINE is set")
def test_a_bundle_is_verified_and_installed_without_a_network(tmp_path: Path) -> None:
    clone = tmp_path / "clone"
    site = tmp_path / "site"
    shutil.copytree(ROOT, clone, symlinks=True, ignore=shutil.ignore_patterns(".*", "runs", "site", "tests", "dist"))
    bash(PACKAGES + MODEL, clone)
    noted = bash(CHECKSUMS, clone)
    site.mkdir()
    (clone / "bundle").rename(site / "bundle")

    assert bash(VERIFY, site, is_offline=True) == noted
    assert bash(DIGEST, site, is_offline=True).split()[0] == digest_of_weights(site / "bundle/model")
    bash(INSTALL + "python -c 'import torch'", site, is_offline=True)
    for name in ("edge/raflora-worker.service", "kubernetes/worker.yaml", "hospital/haproxy.cfg"):
        printed = bash(f"venv/bin/raflora template {name}", site, is_offline=True)
        assert printed == (ROOT / "examples" / name).read_text(encoding="utf-8")

    bash(f"make sbom OF={site / 'venv'}", clone)
    bill = json.loads((clone / "dist/raflora.cdx.json").read_text(encoding="utf-8"))
    names = {component["name"] for component in bill["components"]}
    assert (bill["bomFormat"], bill["metadata"]["component"]["version"]) == ("CycloneDX", software_version())
    assert {"torch", "grpcio"} <= names
    assert names.isdisjoint({"pytest", "cyclonedx-bom"})

    (site / "bundle/model/config.json").write_text("{}")
    with pytest.raises(AssertionError, match=r"model/config\.json: FAILED"):
        bash(VERIFY, site, is_offline=True)
    for large in (site, clone):
        shutil.rmtree(large)


def test_the_page_downloads_the_files_that_a_worker_would() -> None:
    assert re.findall(r'--include "(.+?)"', MODEL) == _DOWNLOADED


def test_sha256sum_gives_the_digest_of_a_sharded_model(tmp_path: Path) -> None:
    (folder := tmp_path / "bundle/model").mkdir(parents=True)
    shards = {name: f"model-{name}-of-00011.safetensors" for name in ("00010", "00002", "00001")}
    for name, shard in shards.items():
        (folder / shard).write_text(name)
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": shards}))
    assert bash(DIGEST, tmp_path).split()[0] == digest_of_weights(folder)
