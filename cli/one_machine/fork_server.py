"""A fork server that preloads the `coordinator` and `worker` commands, so that local processes start quickly.

    python -P -m raflora.cli.one_machine.fork_server FD

FD is a listening socket. See common/system/fork_server.py for the protocol.
"""

import socket
import sys

from raflora.common.settings import quiet_grpc_core, read_at_import
from raflora.common.system.fork_server import serve


def main() -> int:
    """Import both commands, then run the requested command in each forked child. gRPC is not used before the fork."""
    listener = socket.socket(fileno=int(sys.argv[1]))
    environment = read_at_import()
    quiet_grpc_core()
    import raflora.cli.run.coordinator  # noqa: PLC0415
    import raflora.cli.run.worker  # noqa: F401, PLC0415
    from raflora.cli.main import main as command  # noqa: PLC0415

    serve(listener, environment)
    return command()


if __name__ == "__main__":
    sys.exit(main())
