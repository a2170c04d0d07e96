"""A guard against downloading Hub kernels. The simulation's fork server imports it before any other library."""

from raflora.worker.trainer.hub_code import refuse_hub_code

refuse_hub_code()
