"""Entry point: `python -m raflora.worker.trainer.self_test DEVICE`.

It prints a line of JSON with the name of each case before it starts, and another with its result.
"""

import json
import sys
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory

from raflora.common.settings import disable_native_jit
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.config import ModelConfig
from raflora.worker.trainer.quiet import silence_libraries


def main() -> None:
    """Run every case that applies to the device."""
    disable_native_jit()
    set_up_logs("text", "error")
    import torch  # noqa: PLC0415 # reads the environment variable set above

    torch.set_num_threads(1)  # threads only slow down models this small
    silence_libraries()
    from raflora.worker.trainer.model.base_model import device_of  # noqa: PLC0415
    from raflora.worker.trainer.self_test.cases import cases_for, run_case  # noqa: PLC0415
    from raflora.worker.trainer.self_test.models import save_models  # noqa: PLC0415

    with TemporaryDirectory(prefix="raflora-self-test-") as folder:
        save_models(Path(folder))
        for case in cases_for(device_of(ModelConfig(path=folder, device=sys.argv[1]))):
            print(json.dumps({"name": case.name}), flush=True)
            print(json.dumps(asdict(run_case(case, Path(folder), sys.argv[1]))), flush=True)


if __name__ == "__main__":
    main()
