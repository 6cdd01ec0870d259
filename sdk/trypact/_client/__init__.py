"""The clients of the coordinator, which open transactions."""
