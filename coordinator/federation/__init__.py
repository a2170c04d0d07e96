"""The federation as a pure state machine: requests in, events and commands out.

Nothing in this package reads a clock, a file or the network, or draws a random number; the engine does. Start with
state.py, then read events.py, evolve.py and step.py. due.py derives the events that need no request, such as deadlines,
and explain.py describes the state to users.
"""
