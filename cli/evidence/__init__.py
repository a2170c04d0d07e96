"""Evidence for a data protection officer: `raflora audit` and `raflora verify`."""
