"""The noisy neighbour test. It uses the client and the lab of tests/soak, which `run` puts on the module path."""
