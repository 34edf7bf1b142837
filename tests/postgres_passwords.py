"""A PostgreSQL role that needs a password, and a search for that password in command lines."""

import os
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from embedq.platform.process_tree import descendants
from tests.polling import wait_until
from tests.postgres_tools import execute
from tests.processes import run

#: Starts and ends every password, so that a truncated or encoded one is also detected.
SECRET = "sesame"
PASSWORD = f"{SECRET}@/ &:'{SECRET}"
ENCODED = quote(PASSWORD, safe="")


def protected_url(postgres, password=ENCODED, *, in_query=False):
    """Return the URL of a new schema, for an ordinary role that must send its password."""
    admin, rules = postgres.url("postgres"), postgres.folder / "data" / "pg_hba.conf"
    if not execute(admin, "SELECT 1 FROM pg_roles WHERE rolname='shop'"):
        literal = PASSWORD.replace("'", "''")
        # SCRAM would take most of the time of these tests.
        execute(admin, f"SET password_encryption=md5; CREATE ROLE shop LOGIN PASSWORD '{literal}'")
        execute(admin, "GRANT CREATE ON DATABASE postgres TO shop")
        rules.write_text(f"local all shop md5\n{rules.read_text()}")
        execute(admin, "SELECT pg_reload_conf()")
        wait_until(lambda: _refuses(admin.replace("test@", "shop:wrong@")))
    url = postgres.new_schema()
    if in_query:
        return f"{url.replace('test@', 'shop@')}&password={password}"
    return url.replace("test@", f"shop:{password}@")


def _refuses(url):
    import psycopg

    with suppress(psycopg.OperationalError):
        return not execute(url, "SELECT 1")
    return True


def command_lines(pid):
    """Return the command lines of a process's descendants. Fails if they cannot be read."""
    lines = _lines_in_proc() or _lines_from_ps()
    assert lines.get(os.getpid()), "cannot read the command lines of processes"
    return [lines[each] for each in descendants([pid]) if each in lines]


def _lines_in_proc():
    lines = {}
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            lines[int(path.parent.name)] = path.read_text(errors="replace")
    return lines


def _lines_from_ps():
    listed = run(["ps", "-A", "-ww", "-o", "pid=", "-o", "args="], capture_output=True, check=True)
    rows = (
        line.strip().partition(" ") for line in listed.stdout.decode(errors="replace").split("\n")
    )
    return {int(pid): text for pid, _, text in rows if pid.isdigit()}
