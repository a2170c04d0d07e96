"""`raflora demo` and `raflora local`: a complete federation as processes on one machine."""
