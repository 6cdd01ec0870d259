"""Creates the tables of the fence, the outbox and the inbox."""

from django.db import migrations, models

import trypact.django.fields


class Migration(migrations.Migration):
    initial = True

    operations = [
        migrations.CreateModel(
            name="FenceRow",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "xid",
                        "branch_id",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                ("xid", trypact.django.fields.ExactCharField(max_length=128)),
                ("branch_id", trypact.django.fields.ExactCharField(max_length=64)),
                ("action", trypact.django.fields.ExactCharField(max_length=129)),
                ("kind", trypact.django.fields.ExactCharField(max_length=8)),
                ("status", trypact.django.fields.ExactCharField(max_length=16)),
                ("result", trypact.django.fields.PayloadField()),
                ("reason", trypact.django.fields.ExactTextField()),
                ("created_at", models.BigIntegerField()),
                ("updated_at", models.BigIntegerField()),
                ("not_after", models.BigIntegerField()),
            ],
            options={
                "db_table": "trypact_fence",
                "default_permissions": (),
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(
                            (
                                "status__in",
                                [
                                    "TRY_PENDING",
                                    "TRIED",
                                    "REFUSED",
                                    "CONFIRM_PENDING",
                                    "CONFIRMED",
                                    "CANCEL_PENDING",
                                    "CANCELLED",
                                    "DELIVER_PENDING",
                                    "DELIVERED",
                                ],
                            )
                        ),
                        name="trypact_fence_status",
                    )
                ],
            },
        ),
        migrations.CreateModel(
            name="InboxMessage",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "group_name",
                        "message_id",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                ("group_name", trypact.django.fields.ExactCharField(max_length=64)),
                ("message_id", trypact.django.fields.ExactCharField(max_length=64)),
                ("topic", trypact.django.fields.ExactCharField(max_length=129)),
                ("state", trypact.django.fields.ExactCharField(max_length=16)),
                ("attempts", models.IntegerField()),
                ("last_error", trypact.django.fields.ExactTextField()),
                ("created_at", models.BigIntegerField()),
                ("updated_at", models.BigIntegerField()),
                ("source", trypact.django.fields.ExactCharField(max_length=255, null=True)),
                ("message_key", trypact.django.fields.ExactCharField(max_length=128, null=True)),
                ("tag", trypact.django.fields.ExactCharField(max_length=64, null=True)),
                ("sender", trypact.django.fields.ExactCharField(max_length=64, null=True)),
                ("payload", trypact.django.fields.PayloadField(null=True)),
                ("written_at", models.BigIntegerField(null=True)),
                ("due_at", models.BigIntegerField(null=True)),
            ],
            options={
                "db_table": "trypact_inbox",
                "default_permissions": (),
                "indexes": [
                    models.Index(
                        fields=["group_name", "state", "updated_at"], name="trypact_inbox_age"
                    ),
                    models.Index(fields=["due_at"], name="trypact_inbox_due"),
                    models.Index(
                        fields=["message_key", "group_name", "source", "written_at", "created_at"],
                        name="trypact_inbox_key",
                    ),
                ],
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(
                            ("state__in", ["PROCESSING", "DONE", "FAILED", "BLOCKED", "DEAD"])
                        ),
                        name="trypact_inbox_state",
                    )
                ],
            },
        ),
        migrations.CreateModel(
            name="OutboxMessage",
            fields=[
                ("seq", models.BigAutoField(primary_key=True, serialize=False)),
                ("id", trypact.django.fields.ExactCharField(max_length=64)),
                ("topic", trypact.django.fields.ExactCharField(max_length=129)),
                ("tag", trypact.django.fields.ExactCharField(max_length=64)),
                ("message_key", trypact.django.fields.ExactCharField(max_length=128)),
                ("group_name", trypact.django.fields.ExactCharField(max_length=64)),
                ("payload", trypact.django.fields.PayloadField()),
                ("state", trypact.django.fields.ExactCharField(max_length=16)),
                ("attempts", models.IntegerField()),
                ("failures", models.IntegerField()),
                ("last_error", trypact.django.fields.ExactTextField()),
                ("claim", trypact.django.fields.ExactCharField(max_length=36)),
                ("created_at", models.BigIntegerField()),
                ("updated_at", models.BigIntegerField()),
                ("due_at", models.BigIntegerField(null=True)),
            ],
            options={
                "db_table": "trypact_outbox",
                "default_permissions": (),
                "indexes": [
                    models.Index(fields=["due_at", "seq"], name="trypact_outbox_due"),
                    models.Index(fields=["message_key", "state", "seq"], name="trypact_outbox_key"),
                    models.Index(fields=["state", "updated_at"], name="trypact_outbox_age"),
                ],
                "constraints": [
                    models.UniqueConstraint(fields=("id",), name="trypact_outbox_id_key"),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("state__in", ["NEW", "SENT", "FAILED", "DELIVERED", "SKIPPED"])
                        ),
                        name="trypact_outbox_state",
                    ),
                ],
            },
        ),
    ]
