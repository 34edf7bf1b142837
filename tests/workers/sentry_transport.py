"""A transport that keeps the events of the Sentry SDK in memory."""

from sentry_sdk.transport import Transport


class MemoryTransport(Transport):
    def __init__(self):
        super().__init__()
        self.events = []

    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) is not None:
            self.events.append(event)
