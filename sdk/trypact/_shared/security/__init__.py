"""Keeps the files, tables, servers and passwords of the SDK and the coordinator private."""
