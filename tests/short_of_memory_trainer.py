"""The real trainer on a device that lacks memory: `python -m tests.short_of_memory_trainer RANK HOW [EXAMPLES]`.

It trains up to this rank, and so many examples at once. HOW is `raise`, as on a GPU, or `kill`, as the kernel does it.
"""

import os
import signal
import sys
from math import inf

import torch
from peft.tuners.lora import LoraLayer

from raflora.worker.trainer.process import run


def limit_memory(highest_rank, how, most_examples=inf):
    def check(module, inputs):
        if not (isinstance(module, LoraLayer) and torch.is_grad_enabled()):
            return
        if max(module.r.values()) > int(highest_rank) or len(inputs[0]) > float(most_examples):
            if how == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            raise torch.OutOfMemoryError("CUDA out of memory")

    torch.nn.modules.module.register_module_forward_pre_hook(check)


if __name__ == "__main__":
    limit_memory(*sys.argv[1:])
    run()
