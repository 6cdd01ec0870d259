"""Revokes the privileges of public roles on the tables, if they are in PostgreSQL."""

from django.apps.registry import Apps
from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from trypact._shared.security.public_roles import revocation


def revoke(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    """Run the revocation. It skips the tables that a router keeps in another database."""
    if schema_editor.connection.vendor == "postgresql":
        schema_editor.execute(revocation(["trypact_fence", "trypact_inbox", "trypact_outbox"]))


class Migration(migrations.Migration):
    dependencies = [("trypact", "0001_initial")]

    operations = [migrations.RunPython(revoke, migrations.RunPython.noop)]
