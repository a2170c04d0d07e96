"""The example of docs/how-to/python.md adds an aggregation method through an entry point."""

import re
import tomllib
from pathlib import Path

import numpy as np
import pytest

from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import AdapterSpec, Factors, ModuleShape, initial_adapter
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.methods import make_method

PAGE = (Path(__file__).parents[2] / "docs/how-to/python.md").read_text().partition("## Add an aggregation method")[2]


def test_the_example_s_median_ignores_an_outlier(tmp_path, monkeypatch):
    code, settings = (re.search(f"```{kind}\n(.*?)```", PAGE, re.S)[1] for kind in ("python", "ini"))
    ((group, entries),) = tomllib.loads(settings)["project"]["entry-points"].items()
    (tmp_path / "my_method.py").write_text(code)
    (about := tmp_path / "my_method-1.dist-info").mkdir()
    (about / "METADATA").write_text("Name: my-method\nVersion: 1\n")
    (about / "entry_points.txt").write_text(f"[{group}]\nmedian = {entries['median']}\nbroken = no_such_module:f\n")
    monkeypatch.syspath_prepend(tmp_path)
    previous = initial_adapter(AdapterSpec((ModuleShape("q", 6, 5),), ()), 3, seed=0).modules["q"]
    updates = [Factors(previous.lora_A[:2], np.full((6, 2), value, np.float32)) for value in (1, 2, 1000)]
    merged = make_method(MethodOptions("median")).merge(previous, updates, [5, 5, 5]).factors
    np.testing.assert_allclose(merged.lora_B @ merged.lora_A, updates[1].lora_B @ updates[1].lora_A, atol=1e-5)
    with pytest.raises(ConfigError, match="no_such_module:f cannot be loaded"):
        make_method(MethodOptions("broken"))
    with pytest.raises(ConfigError, match="the methods are broken, core"):
        make_method(MethodOptions("mode"))
