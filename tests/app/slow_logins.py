"""Simulates the logins of a client that is far from PostgreSQL."""

import threading
import time

from embedq.storage.postgres import driver


def delay_logins(monkeypatch, seconds):
    """Delay each login of a client's connection thread."""
    connect = driver.connect

    def connect_slowly(url, **options):
        if threading.current_thread().name == "embedq-link":
            time.sleep(seconds)
        return connect(url, **options)

    monkeypatch.setattr(driver, "connect", connect_slowly)
