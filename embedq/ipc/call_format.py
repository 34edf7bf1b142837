"""The packets of a call socket, which carries a blocking call without ZeroMQ's threads.

The client's first packet is `Welcome.address`, to which the host responds with `ACCEPTED`. Each
further packet is a header, followed by a message of the IPC protocol.
"""

from __future__ import annotations

import struct
from typing import Final

from embedq.ipc import protocol

#: A larger request or response goes through ZeroMQ.
MAX_BYTES: Final = 64 << 10
ACCEPTED: Final = b"+"
#: The number of the request, the messages that the client has sent through ZeroMQ since Hello,
#: and the `PRECEDING_FRAMES` that it has processed.
REQUEST_HEADER: Final = struct.Struct("=QQQ")
#: The number of the request, and the size of the message, which is 0 if it goes through ZeroMQ.
RESPONSE_HEADER: Final = struct.Struct("=QI")
#: The notifications that a later response must not overtake.
PRECEDING_FRAMES: Final = (protocol.LeasesLost, protocol.ReportWanted)
