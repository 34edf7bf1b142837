"""Idle workers, and the process reports that they send to the host."""

from embedq import Broker
from embedq.app.running import process_reporter
from tests.polling import wait_until

#: The number of reports after which a handover would have begun.
REPORTS = 5


def worker_of(url, **options):
    worker = Broker(url, **options)
    worker.queue("unused").consumer(lambda message: None)
    return worker


def wait_for_reports(monkeypatch):
    reports, describe = [], process_reporter.ProcessReporter._describe

    def count(reporter):
        info = describe(reporter)
        reports.extend([info] if info.consumers and info.route != "host" else [])
        return info

    monkeypatch.setattr(process_reporter.ProcessReporter, "_describe", count)
    wait_until(lambda: len(reports) > REPORTS)
    return reports[-1]
