"""The privileges that a host needs, some of them only for one feature or after a restore."""

from __future__ import annotations

from typing import Final

from embedq.storage.database import Connection
from embedq.storage.inspect import Finding, Severity
from embedq.storage.schema import TABLES

#: Each privilege that the role lacks, and the kind and name of one object on which it does.
_MISSING: Final = """
SELECT privilege,kind,min(name) FROM (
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


def missing_privileges(db: Connection) -> Finding | None:
    """Return a warning with the grants that the role lacks, if there are any."""
    missing = db.execute(_MISSING, (",".join([*TABLES, "host", "request_log"]),)).fetchall()
    if not missing:
        return None
    names = "SELECT quote_ident(current_schema()),quote_ident(current_user)"
    schema, role = db.execute(names).fetchone()
    lacks = ", ".join(f"{privilege} on {name}" for privilege, _, name in missing)
    grants = " ".join(
        f"GRANT {privilege} ON ALL {kind}S IN SCHEMA {schema} TO {role};"
        for privilege, kind, _ in missing
    )
    return Finding(
        Severity.WARNING,
        f"the role {role} lacks {lacks}, so a host with it fails when it first needs that",
        f"have the owner run: {grants}",
    )
