"""The tiny trainer with a head that a PEFT folder can hold, as a site's own adapter needs it."""

from dataclasses import replace

import tiny_trainer

from raflora.common.lora.adapter import TensorShape


def main() -> None:
    tiny_trainer.SPEC = replace(tiny_trainer.SPEC, tensors=(TensorShape("head.weight", (3, 4)),))
    tiny_trainer.main()


if __name__ == "__main__":
    main()
