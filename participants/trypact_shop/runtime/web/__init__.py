"""HTTP: the server of a process, and the clients of gateways and other providers."""
