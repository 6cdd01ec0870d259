"""The coordinator's gRPC and HTTP servers, and its child processes.

A gRPC call passes through `interceptor`, which applies `access` and `forwarding`, to one of the
services. A service converts the request with `wire`, calls the runtime and converts the result;
`errors` converts exceptions to statuses.

`admin` is the service for operators, `explain` describes transactions in sentences, and
`monitoring` has the metrics and alerts. `supervisor` runs the console and the workers.
"""
