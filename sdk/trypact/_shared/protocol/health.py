"""The messages of gRPC's health checking protocol, `grpc.health.v1`.

The SDK does not use `grpcio-health-checking`, because each version of that package requires its own
version of `grpcio` or a later one, so that installing it upgrades an application's gRPC. Stubs of
our own would collide with that package in protobuf's registry. Both messages have a single field
with the number 1, and so have the same encoding as protobuf's wrappers.
"""

from enum import IntEnum

from google.protobuf.wrappers_pb2 import Int32Value, StringValue

SERVICE = "grpc.health.v1.Health"
CHECK = f"/{SERVICE}/Check"

# The value is the name of a service, or "" for the whole server.
Request = StringValue
# The value is a Status.
Response = Int32Value


class Status(IntEnum):
    """Whether a service accepts calls."""

    UNKNOWN = 0
    SERVING = 1
    NOT_SERVING = 2
    SERVICE_UNKNOWN = 3
