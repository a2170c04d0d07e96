"""`raflora doctor --self-test`: runs the self-test in a subprocess, so that a crash or a hang is also reported."""

import json
import platform
import subprocess
import sys
import time
from collections.abc import Iterator

from raflora.cli.diagnosis.checks import Check, Verdict, failed, ok, warning
from raflora.cli.diagnosis.machine import check_device, check_versions
from raflora.cli.support.output import installed_version
from raflora.common.settings import environment_without_launcher
from raflora.common.validation import validate
from raflora.worker.config import ModelConfig

SELF_TEST_SECONDS = 170.0
_LIBRARIES = ("accelerate", "trl", "bitsandbytes", "triton")
_REPORT = "avoid this setting on this machine, and paste this report into a bug report"


def run_self_test(device: str) -> Iterator[Check]:
    """Yield the versions, the device check and one check for each training path. Raises ConfigError."""
    ends_at = time.monotonic() + SELF_TEST_SECONDS
    config = validate(ModelConfig, {"path": "self-test", "device": device}, "--device")
    libraries = (f"{name} {number}" if (number := installed_version(name)) else f"no {name}" for name in _LIBRARIES)
    checks = [*check_versions("worker"), ok("system", ", ".join((platform.platform(), *libraries)))]
    yield from checks
    if any(check.verdict is Verdict.FAILED for check in checks):
        return
    yield (found := check_device(config))
    if found.verdict is Verdict.FAILED:
        return
    if not installed_version("bitsandbytes"):
        yield warning("quantization", "not tested: bitsandbytes is not installed", 'pip install "raflora[quantized]"')
    command = [sys.executable, "-P", "-m", "raflora.worker.trainer.self_test", device]
    environment = environment_without_launcher(HF_HUB_OFFLINE="1")
    try:
        done = subprocess.run(
            command, capture_output=True, env=environment, timeout=ends_at - time.monotonic(), check=False
        )
        last_words = "".join(done.stderr.decode(errors="replace").strip().splitlines()[-1:])
        output = done.stdout
        failure = f"ended with status {done.returncode}: {last_words}" if done.returncode else ""
    except subprocess.TimeoutExpired as error:
        output = error.stdout or b""
        failure = f"did not finish within {SELF_TEST_SECONDS:.0f} s"
    yield from checks_in(output, failure)


def checks_in(output: bytes, failure: str) -> Iterator[Check]:
    """Yield the results in the subprocess's output. `failure` says why it ended early, and is empty if it did not."""
    running = "self-test"
    for line in output.splitlines():
        if not line.startswith(b'{"name"'):  # printed by a library
            continue
        result = json.loads(line)
        running = "self-test" if "found" in result else result["name"]
        if result.get("is_ok"):
            yield ok(result["name"], result["found"])
        elif "found" in result:
            yield failed(result["name"], result["found"], _REPORT)
    if failure:
        yield failed(running, f"the process {failure}", _REPORT)
