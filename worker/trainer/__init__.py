"""The trainer process: it loads torch, trains and evaluates at its agent's request, and never imports grpc."""

import logging

# Must run before any submodule imports PEFT: PEFT imports bitsandbytes, which logs warnings on import.
logging.getLogger("bitsandbytes").setLevel(logging.ERROR)
