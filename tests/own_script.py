"""A typical custom training script: python own_script.py SETTINGS SEED [FOLDER].

With FOLDER, it blocks on a FIFO there in its first round, so that a test can stop it mid-round.
"""

import sys
from pathlib import Path

from own_sites import EXAMPLES, Tiny, fit

import raflora


def main(settings: str, seed: str, folder: str = "") -> None:
    model = Tiny()
    with raflora.join(settings, model, num_examples=EXAMPLES) as site:
        for round in site:
            if folder:
                Path(folder, "training").write_bytes(b"now")  # a FIFO that the test reads
                Path(folder, "gate").read_bytes()  # a FIFO that is never opened for writing
            fit(model, round.plan, int(seed))
            round.submit()
    site.model.save_pretrained(f"{settings}.adapter")


if __name__ == "__main__":
    main(*sys.argv[1:])
