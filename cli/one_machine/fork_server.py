"""Coordinators and workers that start at once, for several on one machine: `raflora` with these verbs loaded.

python -P -m raflora.cli.one_machine.fork_server FD     # a listening socket; common/system/fork_server.py says how it is used
"""

import socket
import sys

from raflora.common.settings import quiet_grpc_core, read_at_import
from raflora.common.system.fork_server import serve


def main() -> int:
    """Imports what both need, and lives on as each of them. gRPC is not in use before the fork."""
    listener, environment = socket.socket(fileno=int(sys.argv[1])), read_at_import()
    quiet_grpc_core()
    import raflora.cli.run.coordinator  # noqa: PLC0415
    import raflora.cli.run.worker  # noqa: F401, PLC0415
    from raflora.cli.main import main as command  # noqa: PLC0415

    serve(listener, environment)
    return command()


if __name__ == "__main__":
    sys.exit(main())
