"""Local transactions in which the SDK runs a user's handler, and commits.

`guard` has the rules, which hold for fences, completers and the inbox consumer alike. `sqlalchemy`,
`psycopg` and `django` adapt them to a library, and `psycopg_driver` to the driver that any of these
libraries may use. `stale_rows` keeps an ORM from losing updates, with `sqlalchemy_rows` and
`django_rows`. The remaining modules join SQLAlchemy's sessions and `async def` handlers.
"""
