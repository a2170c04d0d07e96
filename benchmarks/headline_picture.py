"""Plot the results of site_models.py: `python -m benchmarks.headline_picture docs/images/headline.png`."""

import json
import sys
from pathlib import Path

from benchmarks.site_model_tables import Sites, global_adapter, mean, settings_in
from raflora.simulation.report.plotting import FAINT, Plot, new_figure, styles_for, write_png

RESULTS = Path(__file__).resolve().parent.parent / "docs/results/site-models.jsonl"
_OURS = "raFLoRA, each site's model"
_SOURCES = {"e2e": "Sites share a task (E2E)", "multidogo": "Different industries (MultiDoGO)"}


def models_by_source() -> dict[str, dict[str, Sites]]:
    """Return the sites' figures with each kind of model, for the most records that each source was run with."""
    rows = [json.loads(line) for line in RESULTS.read_text(encoding="utf-8").splitlines()]
    return {
        source: {
            "Each site alone": setting.alone,
            "raFLoRA, global adapter": global_adapter(setting.arms["default"]["sites"]),
            _OURS: setting.arms["default"]["sites"],
            "Pooled training": setting.best("pooled"),
        }
        for (_, source, _), setting in settings_in(rows).items()
    }


def main(picture: str) -> None:
    """Draw one panel for each source."""
    sources = models_by_source()
    figure, axes = new_figure(8.4, 2.4, 1, len(sources), shares_axes=False)
    colour = styles_for(["default"], ())["default"].colour
    for axis, (source, models) in zip(axes, sources.items(), strict=True):
        colours = [colour if title == _OURS else FAINT for title in models]
        bars = axis.barh(list(models), [mean(sites, "test") for sites in models.values()], color=colours)
        axis.bar_label(bars, fmt=" %.2f")
        axis.invert_yaxis()
        axis.margins(x=0.2)
        axis.grid(visible=False)
        axis.tick_params(labelleft=axis is axes[0])
        axis.set(title=_SOURCES[source], xlabel="test loss (lower is better)")
    write_png(Plot("headline", "What a site gets", "", figure), Path(picture))


if __name__ == "__main__":
    main(*sys.argv[1:])
