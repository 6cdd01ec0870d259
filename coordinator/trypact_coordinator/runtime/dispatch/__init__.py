"""Calls to participants: queues, in-flight limit, retry on reconnect."""
