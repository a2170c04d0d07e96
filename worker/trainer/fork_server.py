"""Trainers that start at once, for several sites on one machine: torch, transformers and PEFT are imported once.

Whatever else of ours needs them can be forked here, too.

    python -P -m raflora.worker.trainer.fork_server FD TASK...     # a listening socket; see common/system/fork_server.py

Nothing is computed before the fork: neither torch's threads nor a GPU's driver survive one.
"""

import runpy
import socket
import sys

from raflora.common.settings import read_at_import, share_cores
from raflora.common.system.fork_server import serve
from raflora.worker.config import CUSTOM
from raflora.worker.trainer.hub_code import refuse_hub_code


def main() -> None:
    """Imports what trainers need, and lives on as each module that is asked for."""
    listener, environment = socket.socket(fileno=int(sys.argv[1])), read_at_import()
    share_cores()
    refuse_hub_code()
    import torch  # noqa: PLC0415 # it reads what was just set

    if torch.cuda.is_available():
        sys.exit("there is a GPU here, so each trainer starts by itself")
    import numpy as np  # noqa: PLC0415

    import raflora.worker.trainer.custom.join  # noqa: PLC0415
    import raflora.worker.trainer.measuring.evaluation  # noqa: PLC0415
    import raflora.worker.trainer.process  # noqa: F401, PLC0415
    from raflora.worker.trainer.tasks.kinds import task_named  # noqa: PLC0415

    for name in set(sys.argv[2:]) - {CUSTOM}:
        task_named(name)  # imports what that task alone needs
    serve(listener, environment)
    np.random.seed()  # libraries' own draws differ between processes, as Python's do after a fork
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
