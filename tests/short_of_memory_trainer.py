"""The real trainer on a device that lacks the memory above a rank: `python -m tests.short_of_memory_trainer RANK HOW`.

HOW is `raise`, as on a GPU, or `kill`, as the kernel does it.
"""

import os
import signal
import sys

import torch
from peft.tuners.lora import LoraLayer

from raflora.worker.trainer.process import run


def limit_the_rank(highest, how):
    def check(module, _):
        if isinstance(module, LoraLayer) and torch.is_grad_enabled() and max(module.r.values()) > highest:
            if how == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            raise torch.OutOfMemoryError("CUDA out of memory")

    torch.nn.modules.module.register_module_forward_pre_hook(check)


if __name__ == "__main__":
    limit_the_rank(int(sys.argv.pop(1)), sys.argv.pop(1))
    run()
