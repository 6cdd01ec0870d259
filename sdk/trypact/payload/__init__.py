"""Encoding of payloads and results.

Values are encoded as compact JSON with sorted keys. Equal values are then equal bytes, which the
coordinator compares for a duplicate request. `bytes` are not encoded, and None becomes b"".
Decoding to a dataclass checks every field that it has. Other fields are ignored, so that a newer
service can add them. The models of msgspec, pydantic and protobuf validate themselves.
"""

from trypact.payload._encoding import decode, encode

__all__ = ["decode", "encode"]
