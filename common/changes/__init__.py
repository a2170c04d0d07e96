"""The transfer of changes in place of whole adapters (`adapter.transfer = "changes"`). Pure."""
