"""Run the code that an export printed, in a Python without raflora: `python -I load_elsewhere.py`.

Reads {"jobs": [{"lines", "inputs", "hidden"}]} from standard input; jobs that hide a module come first. Writes the
output of each job's `model`. It imports nothing from raflora, and removes every checkout from the import path.
"""

import gc
import importlib.util
import json
import sys
from pathlib import Path

OURS = ("worker", "cli", "common", "coordinator", "raflora")
HELD = ("raflora/v1",)  # import paths that contain this are removed

gc.disable()  # it would take a third of the time
asked = json.load(sys.stdin)
sys.path[:] = [path for path in sys.path if not any((Path(path) / name).exists() for name in HELD)]
sys.meta_path[:] = [finder for finder in sys.meta_path if "raflora" not in type(finder).__module__]
for name in [name for name in sys.modules if name.partition(".")[0] == "raflora"]:
    del sys.modules[name]

import torch  # noqa: E402

answers = []
for job in asked["jobs"]:
    for name in job["hidden"]:
        assert sys.modules.setdefault(name, None) is None  # type: ignore[arg-type] # None makes the import fail
    names: dict[str, object] = {}
    exec("\n".join(job["lines"]), names)  # noqa: S102 - the printed lines are what is tested
    model = names["model"]
    with torch.inference_mode():
        inputs = {name: torch.tensor(values) for name, values in job["inputs"].items()}
        output = model.eval()(**inputs)  # type: ignore[attr-defined]
    processor = names.get("tokenizer") or names.get("processor")
    answers.append(
        {
            "logits": output.logits.float().tolist(),
            "labels": list(model.config.id2label.values()),  # type: ignore[attr-defined]
            "processor": type(processor).__name__,
            "padding": getattr(processor, "pad_token", None),
            "chat_template": bool(getattr(processor, "chat_template", None)),
        }
    )
    for name in job["hidden"]:
        del sys.modules[name]
print(json.dumps({"answers": answers, "found": [name for name in OURS if importlib.util.find_spec(name)]}))
gc.freeze()
