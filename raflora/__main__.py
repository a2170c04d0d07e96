"""Entry point for `python -m raflora`, which is equivalent to the `raflora` command."""

import sys

from raflora.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
