"""Entry point of the trainer process: `python -m raflora.worker.trainer`."""

from raflora.worker.trainer.process import run

if __name__ == "__main__":
    run()
