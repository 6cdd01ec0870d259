"""A coordinator in the process of a web application.

It is a usual member of its journal's cluster, with a lease, shards and a port. The SDK reaches it
through `trypact._coordinator`.
"""
