"""A PostgreSQL role that needs a password, and a search for that password in command lines."""

from contextlib import suppress
from pathlib import Path

from tests.polling import wait_until

#: Every form of the password, encoded or not, contains this text.
SECRET = "hunter2"
PASSWORD = f"{SECRET}@/ :"
ENCODED = f"{SECRET}%40%2F%20%3A"
_RULE = "local all billing scram-sha-256\n"


def protected_url(postgres):
    """Return the URL of a new schema, for a role that the server refuses without its password."""
    import psycopg

    def is_refused():
        try:
            psycopg.connect(postgres.url("postgres"), user="billing").close()
        except psycopg.OperationalError:
            return True
        return False

    rules = postgres.folder / "data" / "pg_hba.conf"
    if _RULE not in (text := rules.read_text()):
        rules.write_text(_RULE + text)
        with psycopg.connect(postgres.url("postgres"), autocommit=True) as db:
            db.execute(f"CREATE ROLE billing LOGIN PASSWORD '{PASSWORD}'")
            db.execute("GRANT CREATE ON DATABASE postgres TO billing")
            db.execute("SELECT pg_reload_conf()")
        wait_until(is_refused)
    return postgres.new_schema().replace("//test@", f"//billing:{ENCODED}@")


def command_lines(pid):
    """Return the command lines of a process's descendants, on Linux."""
    children = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            parent = int(stat.read_bytes().rpartition(b")")[2].split()[1])
            children.setdefault(parent, []).append(int(stat.parent.name))
    found, descendants = [], children.get(pid, [])
    for each in descendants:
        descendants += children.get(each, [])
        with suppress(OSError):
            found.append(Path(f"/proc/{each}/cmdline").read_text(errors="replace"))
    return found
