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
    def check(module, inputs, named, _):
        is_layer = isinstance(module, LoraLayer)
        rank = max(module.r.values()) if is_layer else 0
        examples = len(named["packing"].texts) if "packing" in named else len(inputs[0]) if is_layer else 0
        if torch.is_grad_enabled() and (rank > int(highest_rank) or examples > float(most_examples)):
            if how == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            raise torch.OutOfMemoryError("CUDA out of memory")

    torch.nn.modules.module.register_module_forward_hook(check, with_kwargs=True)


if __name__ == "__main__":
    limit_memory(*sys.argv[1:])
    run()
