"""The trainer's environment: it holds none of the worker's secrets, and idle threads do not spin."""

import os
import subprocess
import sys
from pathlib import Path
from subprocess import PIPE

import pytest

from raflora.worker.agent.supervision.process import DEFAULT_COMMAND, TaskFailed
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import WorkerConfig
from raflora.worker.trainer_protocol import Failed, Load, ModelOrder, to_line

_ORDER = ModelOrder(task="", labels=(), target_modules=(), modules_to_save=(), lora_rank=1, seed=0)
_SAYS_ITS_ENVIRONMENT = """
import os, sys
sys.stdin.readline()
told = " ".join(name for name in os.environ if name.startswith("RAFLORA_"))
print(LINE.replace("NAMES", told), flush=True)
"""


async def test_the_trainer_does_not_receive_the_join_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFLORA__COORDINATOR__JOIN_TOKEN", "secret")
    monkeypatch.setenv("RAFLORA_IDENTITY", "/secret")
    monkeypatch.setenv("RAFLORA_DATA", "/data")
    line = to_line(Failed("model_error", "NAMES", fatal=True)).decode().strip()
    script = _SAYS_ITS_ENVIRONMENT.replace("LINE", repr(line))
    trainer = TrainerProcess(60, [sys.executable, "-c", script])
    with pytest.raises(TaskFailed) as caught:
        await trainer.load(Load("{}", _ORDER))
    names = str(caught.value).split()
    assert "RAFLORA_DATA" in names
    assert not [name for name in names if name.startswith("RAFLORA__") or name == "RAFLORA_IDENTITY"]


@pytest.mark.search
@pytest.mark.torch
@pytest.mark.skipif(sys.platform != "linux", reason="torch runs its threads with another library here")
def test_waiting_threads_leave_the_cores_to_other_workers(tmp_path: Path) -> None:
    """Check the settings that the OpenMP runtime prints when the trainer loads torch."""
    environment = {name: text for name, text in os.environ.items() if not name.startswith(("OMP_", "GOMP_"))}
    environment["OMP_DISPLAY_ENV"] = "verbose"
    config = WorkerConfig.model_validate({"model": {"path": str(tmp_path)}, "data": {"train": "none.jsonl"}})
    with subprocess.Popen(DEFAULT_COMMAND, stdin=PIPE, stdout=PIPE, stderr=PIPE, env=environment) as trainer:
        assert trainer.stdin is not None
        assert trainer.stdout is not None
        assert trainer.stderr is not None
        trainer.stdin.write(to_line(Load(config.model_dump_json(), _ORDER)))
        trainer.stdin.flush()
        trainer.stdout.readline()  # the model is missing, but torch has been loaded by now
        trainer.stdin.close()
        told = trainer.stderr.read().decode()
    assert "GOMP_SPINCOUNT = '0'" in told
