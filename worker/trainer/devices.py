"""A helper process that prints the IDs and names of a trainer's GPUs as one line of JSON, without using them.

    python -P -m raflora.worker.trainer.devices cuda:1 1

The first argument is the worker's model.device. The second is the number of GPUs starting at that device, or 0 for all.
torch is needed because only torch knows how CUDA_VISIBLE_DEVICES hides and renumbers devices.
"""

import json
import sys


def main() -> None:
    """Print a list of [ID, name] pairs, which is empty if torch finds no GPU."""
    import torch  # noqa: PLC0415

    wanted = sys.argv[1]
    number = int(sys.argv[2])
    first = int(wanted.partition(":")[2] or 0)
    available = torch.cuda.device_count() if torch.cuda.is_available() else 0
    chosen = range(first, min(available, first + number) if number else available)
    found = [(torch.cuda.get_device_properties(index), index) for index in chosen]
    print(json.dumps([[str(getattr(gpu, "uuid", index)), gpu.name] for gpu, index in found]))


if __name__ == "__main__":
    main()
