"""Runs one phase of CI, then prints and records where its time went.

    python3 .ci/phase.py RECORD NAME COMMAND...

The machine's figures tell a slow commit from a busy host. This runs before the setup, so it needs only the standard
library.
"""

import json
import os
import resource
import subprocess
import sys
import time
from pathlib import Path


def main(record: str, name: str, *command: str) -> int:
    """Run the command, append a line to the record, and return 0 if the command succeeded."""
    print(f"== {name}", flush=True)
    before = _read_clocks()
    status = subprocess.run(command, check=False).returncode
    seconds = {clock: round(value - before[clock]) for clock, value in _read_clocks().items()}
    Path(record).parent.mkdir(parents=True, exist_ok=True)
    with open(record, "a", encoding="utf-8") as file:
        file.write(json.dumps({"phase": name, "status": status, "seconds": seconds}) + "\n")
    outcome = f"{name} FAILED after" if status else f"{name}:"
    print(
        f"== {outcome} {seconds['wall']} s, with {seconds['cpu']} s of CPU time. The machine's cores were busy for "
        f"{seconds['busy']} s, idle for {seconds['idle']} s and taken by the host for {seconds['stolen']} s."
    )
    return int(status != 0)


def _read_clocks() -> dict[str, float]:
    """Return counters in seconds. `cpu` omits processes that outlive their parent, and `busy` has every process."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    ticks = Path("/proc/stat").read_text(encoding="ascii").split()[1:9]
    user, nice, system, idle, iowait, irq, softirq, steal = (int(each) / os.sysconf("SC_CLK_TCK") for each in ticks)
    return {
        "wall": time.monotonic(),
        "cpu": children.ru_utime + children.ru_stime,
        "busy": user + nice + system + irq + softirq,
        "idle": idle + iowait,
        "stolen": steal,
    }


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
