"""Local transactions in which the SDK runs a user's handler, and commits.

`guard` has the rules, which hold for fences, completers and the inbox consumer alike. The other
modules connect them to SQLAlchemy, psycopg and Django.
"""
