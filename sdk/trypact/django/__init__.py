"""A Django application with the tables of the fence, the outbox and the inbox.

Add "trypact.django" to `INSTALLED_APPS`; its label is `trypact`. Django then migrates and routes
these tables like those of any other application, and empties them between tests.
"""
