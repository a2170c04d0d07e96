"""Noisy libraries are silenced, before their import if necessary. Each test runs in a fresh process."""

import http.server
import subprocess
import sys
import threading

import pytest

pytestmark = [pytest.mark.torch, pytest.mark.timeout(300)]
_WATCH = """
import importlib.abc, logging, sys
class Watch(importlib.abc.MetaPathFinder):
    def find_spec(self, name, path=None, target=None):
        if name == "bitsandbytes":
            print(logging.getLogger("bitsandbytes").isEnabledFor(logging.WARNING), flush=True)
        return None
sys.meta_path.insert(0, Watch())
import {module}
import peft, bitsandbytes
"""
_ASK_THE_HUB = """
import logging, sys
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.trainer.quiet import silence_libraries
set_up_logs("text", "info")
silence_libraries()
from huggingface_hub import get_session
print(get_session().head(sys.argv[1]).status_code)
logging.getLogger("worker").info("an event of ours")
"""


@pytest.mark.nightly
@pytest.mark.parametrize("module", ["benchmarks.worker_step", "raflora.simulation.check_adapter"])
def test_bitsandbytes_is_quiet_before_it_is_imported(module: str) -> None:
    """Both modules import torch and transformers directly, before they import the worker's trainer."""
    pytest.importorskip("bitsandbytes")
    code = _WATCH.format(module=module)
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False, timeout=250)
    assert done.returncode == 0, done.stderr
    assert set(done.stdout.split()) == {"False"}
    assert "bitsandbytes" not in done.stderr


def test_requests_to_the_hub_are_not_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "0")
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.SimpleHTTPRequestHandler) as hub:
        threading.Thread(target=hub.serve_forever, daemon=True).start()
        command = [sys.executable, "-c", _ASK_THE_HUB, f"http://127.0.0.1:{hub.server_port}/"]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=250)
        hub.shutdown()
    assert done.stdout == "200\n", done.stderr
    assert "an event of ours" in done.stderr
    assert "HTTP Request" not in done.stderr
