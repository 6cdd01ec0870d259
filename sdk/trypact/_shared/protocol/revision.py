"""The revision of the protocol, which a library sends with each request to the coordinator.

Protobuf ignores unknown fields. If safety depends on a new field, an older coordinator must
therefore reject the request instead of running it without that field. Raise the revision with such
a field, here and in the libraries for Go, Java and TypeScript.
"""

REVISION = 1
# The coordinator serves the revisions from this one to `REVISION`. A request that was written by
# hand may omit its revision, and then has this one.
OLDEST_REVISION = 1
