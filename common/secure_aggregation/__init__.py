"""Masked sums: what lets a coordinator learn the sum of its clients' changes, and of no client its own.

After Bonawitz et al. (CCS 2017): every two clients agree on a pad that one adds and the other subtracts, so that all
pads cancel in the sum; each client adds a pad of its own besides, whose seeds it divides among all. Of who has arrived
the members give the coordinator the own pad, of who was lost those of the pairs, and of nobody ever both.

What is ours: a vector has one segment for each rank partition. Only the clients that own a partition mask and sum its
segment, and it is opened only if enough organisations have sent it. docs/protocol.md has the whole exchange.

All of it is pure functions and values; whoever uses them makes durable what must not be used twice.
"""
