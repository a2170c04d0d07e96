"""The fork server for the tests' coordinators and torch-free trainers. `trainer_fork_server.py` starts it.

python torch_free_fork_server.py FD
"""

import os
import runpy
import socket
import sys
from importlib import import_module
from pathlib import Path

from raflora.common.settings import quiet_grpc_core, read_at_import
from raflora.common.system.fork_server import serve

PID_FILE_VARIABLE = "FORKED_PID_FILE"  # where a child writes its id, because its caller only knows that of the proxy
_PRELOADED = (
    "raflora.cli.main",
    "raflora.cli.run.coordinator",
    "raflora.cli.run.worker",
    "tests.tiny_trainer",
    "reference_trainer",
    "sqlalchemy.dialects.sqlite",
    "cryptography.hazmat.backends.openssl",
)


def main() -> None:
    """Import what the children need, then run the requested module in each. gRPC is not used before the fork."""
    listener = socket.socket(fileno=int(sys.argv[1]))
    environment = read_at_import()
    quiet_grpc_core()
    sys.path.append(str(Path(__file__).parent))  # the tests' trainers import each other
    for module in _PRELOADED:
        import_module(module)
    serve(listener, environment)
    if file := os.environ.pop(PID_FILE_VARIABLE, None):
        Path(file).write_text(str(os.getpid()))
    sys.orig_argv = [sys.executable, "-P", "-m", *sys.argv]  # a coordinator restarts itself with this command
    sys.modules.pop(sys.argv[0], None)  # or runpy warns that it runs a second time
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    if sys.argv[0].endswith("_trainer"):
        os._exit(0)  # like the real one; freeing the modules would take longer than its work


if __name__ == "__main__":
    main()
