"""The gRPC services, and the global transactions that they start."""
