"""gRPC between the services: channels, callers and errors."""
