"""The registered participants: their instances, call keys and heartbeats."""
