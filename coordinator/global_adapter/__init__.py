"""How the global adapter is started, computed from a round's inputs, published and sliced."""
