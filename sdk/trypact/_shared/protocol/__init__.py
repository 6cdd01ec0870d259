"""The protocol between the SDK and the coordinator: its limits, ids, encodings and connections."""
