"""The publishers and consumers of messages."""
