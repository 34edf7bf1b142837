"""Serve the mock API and the document service on free loopback ports until Ctrl-C."""

import os
import socket
import threading
from contextlib import suppress

import uvicorn
from mock_api import MockApi


def url_of(listener: socket.socket) -> str:
    """Return the URL of a listening socket."""
    return f"http://127.0.0.1:{listener.getsockname()[1]}"


def main() -> None:
    """Start the mock API in a thread, and then the service."""
    api_listener = socket.create_server(("127.0.0.1", 0))
    api_server = uvicorn.Server(uvicorn.Config(MockApi().app, log_level="warning"))
    api_thread = threading.Thread(target=api_server.run, args=([api_listener],), daemon=True)
    api_thread.start()
    os.environ["SUMMARY_API_URL"] = url_of(api_listener)

    import service  # noqa: PLC0415  # it reads SUMMARY_API_URL

    # Without a timeout, uvicorn would wait for each open event stream until its document ends.
    config = uvicorn.Config(service.app, log_level="warning", timeout_graceful_shutdown=2)
    with socket.create_server(("127.0.0.1", 0)) as listener, suppress(KeyboardInterrupt):
        for token, tenant in service.TENANTS_BY_TOKEN.items():
            print(f"{tenant} ({service.PLANS[tenant]}): {url_of(listener)}/sign-in/{token}")
        print("Press Ctrl-C to stop", flush=True)
        uvicorn.Server(config).run([listener])
    api_server.should_exit = True
    api_thread.join()


if __name__ == "__main__":
    main()
