"""A private PostgreSQL server whose URLs require TLS, on a loopback port."""

import subprocess

from tests.ipc.tcp import free_port
from tests.polling import wait_until
from tests.postgres import Server
from tests.processes import run


class TlsServer(Server):
    """A server with a self-signed certificate. `openssl` is the program that creates it."""

    def __init__(self, programs, openssl):
        super().__init__(programs)
        self._openssl, self._port = openssl, free_port()

    def start(self):
        request = [self._openssl, "req", "-x509", "-nodes", "-subj", "/CN=localhost"]
        request += ["-newkey", "rsa:2048", "-keyout", "data/server.key", "-out", "data/server.crt"]
        run(request, capture_output=True, check=True, **self._options)
        (self.folder / "data" / "server.key").chmod(0o600)
        command = [self._programs / "postgres", "-D", "data", "-F", "--ssl=on", "-k", ""]
        command += ["-h", "127.0.0.1", "-p", str(self._port)]
        with (self.folder / "log").open("a") as log:
            self._process = subprocess.Popen(command, stderr=log, **self._options)
        wait_until(lambda: self._accepts_connections(self._process, self.url("postgres")))

    def url(self, database):
        return f"postgresql://test@127.0.0.1:{self._port}/{database}?sslmode=require"
