"""A Flower app that runs rounds on request. It runs in Flower's environment and does not import raflora."""
