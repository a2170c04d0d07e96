"""The tiny trainer on a device that fits only one trainer: a second one exits, as if it ran out of memory.

    python narrow_trainer.py DEVICE

DEVICE is a file. Every trainer appends a line to it, whether or not it gets the device.
"""

import fcntl
import os
import sys

import tiny_trainer


def main() -> None:
    device = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT | os.O_APPEND)
    try:
        fcntl.flock(device, fcntl.LOCK_EX | fcntl.LOCK_NB)  # until this process is dead
    except BlockingIOError:
        os.write(device, b"no room\n")
        sys.exit(7)
    os.write(device, f"{os.getpid()}\n".encode())
    tiny_trainer.main()


if __name__ == "__main__":
    main()
