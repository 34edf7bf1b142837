"""`embedq serve`: run network listeners without an application."""

from __future__ import annotations

import logging
import signal
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Final, Self

import click

from embedq.cli import database, output
from embedq.cli.commands.run import OnStart, json_report, print_banner
from embedq.cli.exits import restore_sigterm
from embedq.cli.options import GlobalOptions, parse_seconds, with_global_options
from embedq.cli.output import restore_logging
from embedq.errors import EmbedqError, InsecureListener, InvalidOption
from embedq.platform.signals import HANGUP
from embedq.support.printable import escape_controls
from embedq.support.textfile import expand_path

if TYPE_CHECKING:
    from embedq.app.broker import Broker
    from embedq.app.listeners import BrokerListener

_INSECURE_HINT: Final = (
    "listen on 127.0.0.1, set users, tokens or ca in the --config file, or pass --insecure"
)


@click.command()
@click.argument("path", required=False)
@click.option("--listen", "urls", metavar="URL", multiple=True, help="A listener URL. Repeatable.")
@click.option(
    "--config", metavar="FILE", help="A TOML file with queues, listeners, users and limits."
)
@click.option(
    "--insecure", is_flag=True, help="Allow non-loopback listeners without authentication."
)
@click.option(
    "--grace", metavar="DURATION", help="How long clients may take to finish at shutdown."
)
@with_global_options
def serve(
    common: GlobalOptions,
    path: str | None,
    urls: tuple[str, ...],
    config: str | None,
    *,
    insecure: bool,
    grace: str | None,
) -> None:
    """Serve a database's queues over network protocols until Ctrl-C or SIGTERM.

    The database is PATH, or else --db, the path in the --config file, or the usual settings. A URL
    looks like sspq://127.0.0.1:8888?queue=orders or sspq+unix:///path. At shutdown, received
    messages are stored and confirmed, and unacknowledged deliveries return to the queue. SIGHUP
    reloads the TLS certificates.
    """
    from embedq.app.broker import Broker  # noqa: PLC0415
    from embedq.cli.commands.serve_config import ServeConfig, error_context, read_config  # noqa: PLC0415

    grace_s = None if grace is None else parse_seconds(grace, "--grace")
    parsed = ServeConfig() if config is None else read_config(expand_path(config))
    if not parsed.listeners and not urls:
        raise InvalidOption(
            "no listener is configured",
            hint="pass --listen sspq://127.0.0.1:8888?queue=orders, or --config FILE",
            argument="listen",
        )
    given, name = _choose_path(path, common.db, parsed.path)
    database.load_settings(replace(common, db=given), name)  # validate with command-line wording
    broker = Broker()
    broker.override(**common.settings)
    broker.override(path=given, durability=parsed.durability)
    for name, options in parsed.queues.items():
        with error_context(f"{config}: queues.{name}"):
            broker.queue(name, **options)
    listeners = []
    for number, (url, options) in enumerate(parsed.listeners, 1):
        with error_context(f"{config}: listen {number}"), _insecure_hint():
            listeners.append(broker.listen(url, **{"insecure": insecure, **options}))
    with _insecure_hint():
        listeners += [broker.listen(url, insecure=insecure) for url in urls]
    restore_logging()
    broker.add_service(OnStart(lambda: _print_listeners(broker, listeners, as_json=common.json)))
    restore_sigterm()
    with CertificateReloader(listeners, as_json=common.json):
        try:
            report = broker.run(grace_s)
        finally:
            broker.stop()  # close the database even if a listener failed to start
    cut = sum(each.cut for each in listeners)
    if common.json:
        output.print_json_line({"event": "ended", **json_report(report), "cut": cut})
    else:
        output.echo(f"stopped   {_shutdown_summary(cut)}")


def _choose_path(path: str | None, db: str | None, config: str | None) -> tuple[str | None, str]:
    """Return the path that takes precedence, even if it is empty, and the name of its source."""
    if path is not None:
        return path, "PATH"
    return (db, "--db") if db is not None or config is None else (config, "path")


@contextmanager
def _insecure_hint() -> Iterator[None]:
    """Replace the hint of InsecureListener with one for the command line."""
    try:
        yield
    except InsecureListener as error:
        error.hint = _INSECURE_HINT
        raise


def _shutdown_summary(cut: int) -> str:
    if not cut:
        return "all clients finished"
    clients = "1 client was" if cut == 1 else f"{cut} clients were"
    return f"{clients} disconnected before finishing; use --grace to allow more time"


def _print_listeners(broker: Broker, listeners: list[BrokerListener], *, as_json: bool) -> None:
    lines = [f"listening {escape_controls(each.url)}" for each in listeners]
    entries = [{"protocol": each.protocol, "url": each.url} for each in listeners]
    print_banner(broker, lines, {"listeners": entries}, as_json=as_json)


class CertificateReloader:
    """A context manager that reloads the listeners' certificates on SIGHUP.

    The signal handler can interrupt any code, so it only queues a request for a background thread.
    """

    def __init__(self, listeners: Sequence[BrokerListener], *, as_json: bool) -> None:
        self._listeners = listeners
        self._as_json = as_json
        self._requests: SimpleQueue[bool] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="embedq-reload", daemon=True)
        self._previous_handler: Any = None

    def __enter__(self) -> Self:
        self._thread.start()
        if HANGUP is not None and threading.current_thread() is threading.main_thread():
            self._previous_handler = signal.signal(HANGUP, lambda *_: self._requests.put(True))
        return self

    def __exit__(self, *_: object) -> None:
        if HANGUP is not None and self._previous_handler is not None:
            signal.signal(HANGUP, self._previous_handler)
        self._requests.put(False)
        self._thread.join()

    def _run(self) -> None:
        while self._requests.get():
            try:
                self._print_result(self._reload())
            except (output.PipeClosed, output.OutputFailed):
                pass  # keep serving when the output is closed
            except Exception:
                logging.getLogger("embedq").exception("reloading the certificates failed")

    def _reload(self) -> dict[str, EmbedqError]:
        """Reload every listener and return the errors by URL. A failure keeps the old files."""
        failed: dict[str, EmbedqError] = {}
        for listener in self._listeners:
            try:
                listener.reload()
            except EmbedqError as error:
                failed[listener.url] = error
        return failed

    def _print_result(self, failed: dict[str, EmbedqError]) -> None:
        urls = [each.url for each in self._listeners]
        reloaded = [url for url in urls if url not in failed]
        if self._as_json:
            kept = [{"url": url, "error": error.message} for url, error in failed.items()]
            output.print_json_line({"event": "reloaded", "listeners": reloaded, "kept": kept})
        else:
            for url, error in failed.items():
                output.echo(f"kept      {escape_controls(url)}: {escape_controls(error.message)}")
            for url in reloaded:
                output.echo(f"reloaded  {escape_controls(url)}")
        output.flush()
