"""Imported before all libraries by the process from which a simulation's are forked."""

from raflora.worker.trainer.hub_code import refuse_hub_code

refuse_hub_code()
