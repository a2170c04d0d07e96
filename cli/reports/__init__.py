"""The metrics report and the data report, as the terminal, the dashboard and the model card show them."""
