"""Participants: actions, their handlers, the gRPC server and its registration."""
