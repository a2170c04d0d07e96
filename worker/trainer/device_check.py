"""A helper process for `raflora doctor` that computes on a GPU, because torch also counts GPUs that it cannot use.

    python -P -m raflora.worker.trainer.device_check cuda:1

The first line of output has torch's version, whether it finds GPUs of this type, and their number. If the requested
GPU exists, the second line has its type, and a third line appears only if the computation fails.
"""

import sys

from raflora.common.settings import disable_native_jit


def main() -> None:
    """Print the lines, each immediately, since a broken driver may end the process."""
    disable_native_jit()
    import torch  # noqa: PLC0415 # reads the environment variable set above

    from raflora.worker.trainer.accelerator import automatic_kind, num_devices  # noqa: PLC0415

    device = torch.device(automatic_kind() if sys.argv[1] == "auto" else sys.argv[1])
    # With a driver that is too old, torch counts the GPUs but finds none available.
    count = num_devices(device.type) if device.type != "cpu" and torch.get_device_module(device).is_available() else 0
    print(torch.__version__, count > 0, count, flush=True)
    if (device.index or 0) >= count:
        return
    print(device.type, flush=True)
    matrix = torch.arange(64.0).view(8, 8)
    try:
        on_gpu = matrix.to(device)
        if not torch.allclose((on_gpu @ on_gpu + 1).cpu(), matrix @ matrix + 1, rtol=1e-2):
            print("a matrix product is wrong")
    except RuntimeError as error:
        print(str(error).strip().partition("\n")[0] or type(error).__name__)


if __name__ == "__main__":
    main()
