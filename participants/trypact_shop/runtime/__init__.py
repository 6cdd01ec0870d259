"""The infrastructure of all services: processes, databases, gRPC and HTTP. No business rules."""
