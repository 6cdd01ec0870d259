"""Transport-independent requests, used by the gRPC services, the simulator and tests.

A method returns when the requested change is durable.
"""
