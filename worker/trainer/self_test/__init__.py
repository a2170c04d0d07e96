"""The process behind `raflora doctor --self-test`, which trains tiny models on a device and checks the results."""
