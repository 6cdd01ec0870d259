"""The parts of a running service: its description, options, addresses and periodic jobs."""
