"""The outbox tables, for migrations and for `flush`. embedq reads and writes them with SQL."""

from django.db import models


class Row(models.Model):  # type: ignore[misc]
    """A message that has not been relayed. `error` says why it cannot be read."""

    id = models.BigAutoField(primary_key=True)
    key = models.TextField()
    scope = models.TextField()
    queue = models.TextField()
    enqueued_at = models.BigIntegerField()
    error = models.TextField(null=True)  # noqa: DJ001  # NULL selects the pending rows
    message = models.BinaryField()

    class Meta:
        """The table and its indexes."""

        db_table = "embedq_outbox"
        default_permissions = ()
        # `unique=True` would add a second index in PostgreSQL.
        constraints = (models.UniqueConstraint(fields=["key"], name="embedq_outbox_key_key"),)
        indexes = (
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
        )

    def __str__(self) -> str:
        return str(self.key)


class Owner(models.Model):  # type: ignore[misc]
    """The broker that may relay the rows. The table has at most one row."""

    id = models.IntegerField(primary_key=True)
    outbox = models.TextField()
    broker = models.TextField()
    path = models.TextField()

    class Meta:
        """The table."""

        db_table = "embedq_outbox_owner"
        default_permissions = ()

    def __str__(self) -> str:
        return str(self.path)
