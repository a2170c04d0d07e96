"""The tiny trainer with a head that can be saved in a PEFT folder, as a personalized adapter requires."""

from dataclasses import replace

import tiny_trainer

from raflora.common.lora.adapter import TensorShape


def main() -> None:
    tiny_trainer.SPEC = replace(tiny_trainer.SPEC, tensors=(TensorShape("head.weight", (3, 4)),))
    tiny_trainer.main()


if __name__ == "__main__":
    main()
