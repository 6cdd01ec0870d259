"""Integrations with gRPC services, web frameworks and OpenTelemetry."""
