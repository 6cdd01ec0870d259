"""The inventory service, a Django project."""
