"""The decisions of the state machine: which events follow from a request, or from the time."""
