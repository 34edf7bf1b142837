"""The privileges that a host needs, some of them only for one feature or after a restore."""

from __future__ import annotations

import logging
from typing import Final

from embedq.storage.postgres.connection import PostgresConnection
from embedq.storage.schema import TABLES

_log = logging.getLogger("embedq")

#: Each privilege that the role lacks, and the kind and name of one object on which it does.
_MISSING: Final = """
SELECT quote_ident(current_user),privilege,kind,min(name) FROM (
  SELECT privilege,'TABLE' AS kind,name
  FROM unnest(string_to_array(?,',')) name,
    unnest(ARRAY['SELECT','INSERT','UPDATE','DELETE']) privilege
  WHERE NOT has_table_privilege(to_regclass(name),privilege)
  UNION ALL SELECT 'USAGE','SEQUENCE','request_log_id_seq'
  WHERE NOT has_sequence_privilege(to_regclass('request_log_id_seq'),'USAGE')
  UNION ALL SELECT 'EXECUTE','FUNCTION',CAST(proname AS TEXT) FROM pg_proc
  WHERE pronamespace=to_regnamespace(quote_ident(current_schema()))
  AND NOT has_function_privilege(oid,'EXECUTE')
) missing GROUP BY privilege,kind ORDER BY kind,privilege
"""


def warn_of_missing_privileges(db: PostgresConnection) -> None:
    """Log the grants that the role lacks. An application that needs none of them still works."""
    missing = db.execute(_MISSING, (",".join([*TABLES, "host", "request_log"]),)).fetchall()
    if not missing:
        return
    _log.warning(
        "%s: the role lacks %s, so the store will fail when it first needs that; have the owner "
        "run: %s",
        db.url,
        ", ".join(f"{privilege} on {name}" for _, privilege, _, name in missing),
        " ".join(
            f'GRANT {privilege} ON ALL {kind}S IN SCHEMA "{db.schema}" TO {role};'
            for role, privilege, kind, _ in missing
        ),
    )
