"""An application that uses its broker at import time, and the servers that fork after that."""

import sys

QUEUES = """
from embedq import Broker

broker = Broker(grace="1h", {arguments})
orders = broker.queue("orders", str)

@broker.job({pool})
def upper(text: str) -> str:
    return text.upper()
"""
WSGI = """
import json, os
from queues import broker, orders, upper

def application(environ, start_response):
    text = environ["PATH_INFO"]
    orders.put(text)
    call = upper.enqueue(text)
    body = json.dumps([os.getpid(), call.result(50) if started else text.upper()]).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]

orders.put("import")
{startup}
started = broker.running
"""
START = "broker.start()"
NO_MASTER = ["uwsgi", "-H", sys.prefix, "--http-socket", "127.0.0.1:PORT", "-p", "2", "-w", "wsgi"]
NO_MASTER += ["--die-on-term", "--need-app", "--enable-threads"]
UWSGI = [*NO_MASTER, "--master"]
GUNICORN = ["gunicorn", "--preload", "--workers", "2", "--bind", "127.0.0.1:PORT", "wsgi"]
