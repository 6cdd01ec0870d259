"""Participants: actions, their handlers, the gRPC server, the HTTP route and registration."""
