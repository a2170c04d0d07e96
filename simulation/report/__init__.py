"""Reports on an experiment's results: summaries, findings, plots and a self-contained HTML page."""
