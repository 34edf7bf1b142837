"""Create, read and revert the layout of a PostgreSQL store."""

from embedq.storage.postgres.store import open_postgres_store
from tests.app.postgres_cluster import execute

LAYOUT = """
SELECT table_name,concat_ws(' ',column_name,data_type,is_nullable,column_default,collation_name,
  is_identity) FROM information_schema.columns WHERE table_schema=current_schema()
UNION ALL SELECT tablename,replace(indexdef,current_schema()||'.','') FROM pg_indexes
WHERE schemaname=current_schema()
UNION ALL SELECT 'format',CAST(format AS TEXT) FROM host ORDER BY 1,2
"""


def layout(url):
    """Return the format, the columns and the indexes of a store."""
    return execute(url, LAYOUT)


def host(url, **options):
    open_postgres_store(url, **options).close(clean=True)


def removal(additions):
    """Yield the statements that revert some additions."""
    for each in reversed(additions):
        if each.column:
            yield f"ALTER TABLE {each.table} DROP COLUMN {each.column_name}"
        else:
            yield f"DROP {'TABLE' if each.is_table else 'INDEX'} {each.name}"
