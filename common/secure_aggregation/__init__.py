"""Secure aggregation: the coordinator learns the sum of the clients' changes, but no individual change.

The protocol follows Bonawitz et al. (CCS 2017). Each pair of clients agrees on a mask that one adds and the other
subtracts, so that the pairwise masks cancel in the sum. Each client also adds a self mask and secret-shares its seeds
among all members. The members then let the coordinator remove the self mask of each client whose vector arrived and
the pairwise masks of each client that dropped out, but never both for the same client.

raFLoRA extends the protocol by giving a vector one segment per rank partition. Only the clients that own a partition
mask and sum its segment, and a segment is unmasked only if enough organizations have sent it. See
docs/reference/protocol.md for the full exchange.

This package contains only pure functions and values. Callers must durably record anything that must not be reused.

Only sums with shared noise have a consistency round: it costs a further exchange, and a site's own noise does not
depend on it. A site that requires it adds its whole noise to any other sum, so a coordinator gains nothing by skipping
it.
"""
