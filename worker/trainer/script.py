"""The entry point through which a worker runs a custom training script as its trainer.

python -P -m raflora.worker.trainer.script train.py ARGUMENT...
"""

import runpy
import signal
import sys
from pathlib import Path

from raflora.common.settings import configure_cpu_kernels, disable_native_jit
from raflora.worker.trainer.hub_code import disable_script_hub_kernels


def run() -> None:
    """Run the script as `python train.py ARGUMENT...` would."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the whole process group; the agent stops the script
    configure_cpu_kernels()
    disable_native_jit()
    disable_script_hub_kernels()
    script = sys.argv[1]
    sys.argv = sys.argv[1:]
    sys.path.insert(0, str(Path(script).absolute().parent))
    runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    run()
