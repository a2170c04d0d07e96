"""The leakage test at a site, on its own command or at the operator's request."""
