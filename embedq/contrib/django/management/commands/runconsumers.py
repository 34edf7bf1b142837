"""`manage.py runconsumers`: run the project's consumers."""

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from embedq.app.broker import Broker
from embedq.contrib.django.conf import get_broker
from embedq.errors import EmbedqError, InvalidOption
from embedq.node.host_preference import prefer_sidecar
from embedq.node.settings import parse_grace
from embedq.telemetry.command_output import flush_printed_lines, keep_loggers_enabled
from embedq.workers.reporting.console_log import (
    LEVEL_HELP,
    LEVELS,
    ConsoleHandler,
    ConsoleOptions,
    name_jobs_in_last_resort,
)


class Command(BaseCommand):  # type: ignore[misc]
    """Runs the consumers of the project's broker."""

    help = "Runs the embedq consumers, jobs and schedules until Ctrl-C or SIGTERM."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Define the options."""
        add = parser.add_argument
        add("--burst", action="store_true", help="Exit when no messages are left to handle.")
        add("--queues", metavar="NAMES", help="Consume only these queues, such as orders,mail.")
        add("--processes", metavar="N", type=int, help="Worker processes per consumer.")
        add("--grace", metavar="DURATION", help="How long handlers may take at shutdown.")
        add("--log-level", metavar="LEVEL", type=str.lower, choices=LEVELS, help=LEVEL_HELP)

    @keep_loggers_enabled()
    @flush_printed_lines()
    def handle(self, *_args: str, **options: Any) -> None:  # noqa: ANN401
        """Run the broker."""
        broker = get_broker()
        write = self.stdout.write if options["verbosity"] else lambda _: None
        try:
            grace = None if options["grace"] is None else parse_grace(options["grace"], "--grace")
            _select_consumers(broker, options["queues"], options["processes"])
            write(f"Using {_database_path(broker)}")
            for spec in broker.consumers:
                concurrency = spec.pool_options.concurrency
                write(f"Consuming {spec.queue} with {spec.name} (concurrency {concurrency})")
            self.stdout.flush()
            if (level := options.get("log_level")) is not None:
                ConsoleHandler.install(ConsoleOptions(level), broker.consumers.redact_line)
            name_jobs_in_last_resort()
            with prefer_sidecar(broker.settings.path, broker.consumers):
                report = broker.run(grace, burst=options["burst"])
        except EmbedqError as error:
            raise CommandError(str(error)) from error
        write("Stopped." if report.is_clean else f"Stopped; {report.released} released.")


def _database_path(broker: Broker) -> str:
    try:
        return broker.settings.path
    except InvalidOption as error:
        if error.details.get("argument") != "path":
            raise
        hint = 'add EMBEDQ = {"PATH": BASE_DIR / "queue.db"} to the settings'
        raise CommandError(f"{error.message}; {hint}") from error


def _select_consumers(broker: Broker, queues: str | None, processes: int | None) -> None:
    known = sorted({spec.queue for spec in broker.consumers})
    if not known:
        raise CommandError(
            "no consumers are registered; declare them on embedq.contrib.django.broker in the "
            'queues.py or tasks.py of an installed app, or set EMBEDQ["BROKER"] to your own broker'
        )
    if queues is not None:
        names = [name.strip() for name in queues.split(",")]
        for name in names:
            if name not in known:
                raise CommandError(f"queue {name!r} has no consumer; use {', '.join(known)}")
        broker.consumers.keep(names)
    if processes is not None:
        broker.consumers.move_to_processes(processes)
