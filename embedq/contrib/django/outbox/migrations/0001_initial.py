"""Create the outbox tables."""

from django.db import migrations, models


class Migration(migrations.Migration):  # type: ignore[misc]
    """Creates the same tables as `Outbox.create_table`."""

    initial = True

    operations = (
        migrations.CreateModel(
            name="Row",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("key", models.TextField()),
                ("scope", models.TextField()),
                ("queue", models.TextField()),
                ("enqueued_at", models.BigIntegerField()),
                ("error", models.TextField(null=True)),
                ("message", models.BinaryField()),
            ],
            options={
                "db_table": "embedq_outbox",
                "default_permissions": (),
                "constraints": [
                    models.UniqueConstraint(fields=["key"], name="embedq_outbox_key_key")
                ],
                "indexes": [
                    models.Index(
                        fields=["scope", "queue", "id", "enqueued_at"],
                        condition=models.Q(error__isnull=True),
                        name="embedq_outbox_pending",
                    ),
                    models.Index(
                        fields=["scope", "queue"],
                        condition=models.Q(error__isnull=False),
                        name="embedq_outbox_unreadable",
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="Owner",
            fields=[
                ("id", models.IntegerField(primary_key=True, serialize=False)),
                ("outbox", models.TextField()),
                ("broker", models.TextField()),
                ("path", models.TextField()),
            ],
            options={"db_table": "embedq_outbox_owner", "default_permissions": ()},
        ),
    )
