"""A fork server that imports torch, transformers and PEFT once, so that trainers on one machine start immediately.

    python -P -m raflora.worker.trainer.fork_server FD TASK...

FD is a listening socket; see common/system/fork_server.py. Other raflora modules that need these libraries can be
forked here too. Nothing is computed before the fork, because neither torch's threads nor the GPU driver survive it.
"""

import runpy
import socket
import sys
from collections.abc import Callable

from raflora.common.settings import configure_cpu_kernels, disable_native_jit, read_at_import
from raflora.common.system.fork_server import serve
from raflora.worker.config import CUSTOM
from raflora.worker.trainer.hub_code import refuse_hub_code


def main(preload: Callable[[], None] = lambda: None) -> None:
    """Import the trainer's dependencies and call `preload`, then run each requested module in a forked child."""
    listener = socket.socket(fileno=int(sys.argv[1]))
    environment = read_at_import()
    configure_cpu_kernels()
    disable_native_jit()
    refuse_hub_code()
    # This imports torch, which reads the environment variables set above.
    from raflora.worker.trainer.accelerator import finds_gpu  # noqa: PLC0415

    if finds_gpu():
        sys.exit("this machine has a GPU, so each trainer starts without the fork server")
    import numpy as np  # noqa: PLC0415

    import raflora.worker.trainer.custom.join  # noqa: PLC0415
    import raflora.worker.trainer.measuring.evaluation  # noqa: PLC0415
    import raflora.worker.trainer.process  # noqa: F401, PLC0415
    from raflora.worker.trainer.tasks.registry import task_named  # noqa: PLC0415

    for name in set(sys.argv[2:]) - {CUSTOM}:
        task_named(name)  # imports the dependencies specific to this task
    preload()
    serve(listener, environment)
    np.random.seed()  # reseed NumPy in each child; Python reseeds its own generator after a fork
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
