"""`raflora web`: the web dashboard of a federation, served by a small separate process."""
