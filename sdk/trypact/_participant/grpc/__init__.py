"""Serves a participant over gRPC, and registers it with the coordinator."""
