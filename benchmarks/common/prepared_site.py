"""A real agent whose trainer is prepared_trainer.py: `python prepared_site.py SETTINGS_AS_JSON`."""

import asyncio
import sys
from pathlib import Path

from raflora.common.system.memory import keep_memory_flat
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig

if __name__ == "__main__":
    keep_memory_flat()
    trainer = sys.executable, "-P", str(Path(__file__).with_name("prepared_trainer.py"))
    asyncio.run(work(WorkerConfig.model_validate_json(sys.argv[1]), trainer))
