"""`embedq keys`: manage the keys that authenticate remote clients and their host."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import click

from embedq.access.location import locate
from embedq.cli import database, output
from embedq.cli.formatting import table
from embedq.cli.options import GlobalOptions, with_global_options
from embedq.errors import EmbedqError, InvalidOption, StoreFailed
from embedq.ipc import keys
from embedq.support.printable import escape_controls
from embedq.support.textfile import expand_path, read_text

_DEFAULT_DIRECTORY: Final = "keys"


_keys_option = click.option(
    "--keys",
    "folder",
    metavar="FOLDER",
    help="The key directory. Default: EMBEDQ_KEYS, then keys in [tool.embedq], then ./keys.",
)


def _key_directory(given: str | None) -> Path:
    from embedq.node.settings import resolve  # noqa: PLC0415

    if given is not None:
        return expand_path(given)
    common = click.get_current_context().ensure_object(GlobalOptions)
    try:
        found = resolve({**common.settings, "path": "-"}).keys
    except EmbedqError:  # for example, an endpoint whose keys are not configured yet
        found = None
    directory = Path(found or _DEFAULT_DIRECTORY)
    return directory.parent if directory.is_file() else directory


@contextmanager
def _key_errors(folder: Path) -> Iterator[None]:
    """Convert an OSError to an error that names the key directory."""
    try:
        yield
    except OSError as error:
        raise StoreFailed(
            f"cannot access the keys in {folder}: {error.strerror}",
            hint="check the permissions of the directory",
        ) from error


def _parse_key(text: str) -> bytes:
    """Parse a public key given in hexadecimal or as the path of a .public file."""
    file = Path(text)
    if file.suffix == keys.PUBLIC:
        return keys.parse(read_text(file, "key file"), f"the content of {file}")
    return keys.parse(text, "KEY")


@click.command()
@click.argument("name")
@click.option("--host", metavar="KEY", help="The host's public key, when creating a client key.")
@_keys_option
@with_global_options
def new(common: GlobalOptions, name: str, host: str | None, folder: str | None) -> None:
    """Create a key pair and print the public key. Use the NAME "host" for the host.

    The secret key is saved in a file that only the current user can read. Pass the host's public
    key to `embedq keys new NAME --host KEY` on each client, and each client's public key to
    `embedq keys allow NAME KEY` on the host.
    """
    trusted = None if host is None else _parse_key(host)
    directory = _key_directory(folder)
    with _key_errors(directory):
        pair = keys.new_pair(directory, name)
        if trusted is not None:
            keys.trust(directory, trusted)
    secret = directory / f"{name}{keys.SECRET}"
    result = {"name": name, "public": pair.public.hex(), "secret_file": str(secret)}
    output.print_result(result, pair.public.hex(), as_json=common.json)
    text = f"secret key saved in {escape_controls(str(secret))}; keep it on this machine"
    output.note(text, as_json=common.json)


@click.command()
@click.argument("name")
@click.argument("key")
@_keys_option
@with_global_options
def allow(common: GlobalOptions, name: str, key: str, folder: str | None) -> None:
    """Authorize a client to connect to this host.

    KEY is the client's public key, as printed by `embedq keys new`, or its NAME.public file. The
    change takes effect immediately. To revoke access, delete the file that this command creates;
    the client's next connection is then refused.
    """
    public, directory = _parse_key(key), _key_directory(folder)
    with _key_errors(directory):
        file = keys.allow(directory, name, public)
    result = {"name": name, "public": public.hex(), "file": str(file)}
    text = f"{name} may connect; delete {escape_controls(str(file))} to revoke access"
    output.print_result(result, text, as_json=common.json)


@click.command("list")
@_keys_option
@with_global_options
def list_keys(common: GlobalOptions, folder: str | None) -> None:
    """List the clients that are authorized to connect to this host."""
    directory = _key_directory(folder)
    with _key_errors(directory):
        found = sorted(
            (name, key.hex()) for key, name in keys.allowed(directory / keys.CLIENTS).items()
        )
    if common.json:
        output.print_json({"folder": str(directory), "clients": dict(found)})
        return
    output.echo(table(("CLIENT", "PUBLIC KEY"), found) if found else "no authorized clients")


@click.command()
@with_global_options
def rotate(common: GlobalOptions) -> None:
    """Replace the secret with which the processes of a PostgreSQL store connect to their host.

    The secret is stored in the schema, so every dump and copy of the database contains it. The
    host restarts, which closes the connections that used the old secret. Running processes read
    the new one and continue.
    """
    from embedq.storage.postgres.client_secret import rotate_secret  # noqa: PLC0415

    path = database.load_settings(common).path
    if not locate(path).is_postgres:
        raise InvalidOption(
            f"only a PostgreSQL store has a client secret, got {path}",
            hint="to replace the key of a client, use `embedq keys new NAME` and "
            "`embedq keys allow NAME KEY`",
            argument="path",
        )
    rotate_secret(database.existing_path(common))
    text = f"rotated the client secret of {escape_controls(path)}"
    output.print_result({"path": path, "rotated": True}, text, as_json=common.json)
