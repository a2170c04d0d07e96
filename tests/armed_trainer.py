"""The real trainer with failpoints: `python -m tests.armed_trainer PLAN`."""

import sys

from raflora.common.system.failpoints import arm_as_planned
from raflora.worker.trainer.process import run

if __name__ == "__main__":
    arm_as_planned(sys.argv.pop(1))
    run()
