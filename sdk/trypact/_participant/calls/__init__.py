"""Takes a call from gRPC or HTTP to its answer, through scheduler, runner, form and fence."""
