"""Frames recorded from IPC version 1. Do not change them while that version is supported."""

from __future__ import annotations

from typing import Final

#: The tag (None for a nested struct) and the fields of each frame.
FIELDS: Final[dict[str, tuple[int | None, str]]] = {
    "LeaseToken": (None, "group seq counter"),
    "HeldLease": (None, "group seq counter started mark keep"),
    "WireDisposition": (None, "group seq counter what error delay_ms outcome reason detail by"),
    "WireLease": (None, "counter attempt mark lease_ms max_attempts suspect message"),
    "Hello": (1, "versions session name pid epoch held marks boss"),
    "Put": (2, "n queue kind bodies seen"),
    "PutRows": (3, "n queue rows wait_ms seen"),
    "SettleAndClaim": (4, "n endings group most wait_ms lease_ms keep seen"),
    "Cancel": (5, "n"),
    "Extend": (6, "n token ms"),
    "AutoRenew": (7, "token on"),
    "Call": (8, "n verb args"),
    "Subscribe": (9, "names"),
    "Bye": (10, "n"),
    "Welcome": (1, "version epoch session pid key now_ms tokens marks"),
    "PutResult": (2, "n first"),
    "PutRowsResult": (3, "n seqs known"),
    "SettleAndClaimResult": (4, "n leases stale"),
    "Ok": (5, "n"),
    "CallResult": (6, "n value"),
    "CallProgress": (7, "n done total"),
    "ErrorResponse": (8, "n code message hint details"),
    "Event": (9, "name at fields"),
    "LeasesLost": (10, "counters"),
    "Shutdown": (11, "reason"),
    "Refused": (12, "code message versions"),
}

#: Client messages, for the session SESSION and for queue and group 1.
SESSION: Final = b"golden-session-1"
HELLO: Final = "9199019101c410676f6c64656e2d73657373696f6e2d31a36f6c64070090c0c0"
PUT: Final = "91960201010092c40161c4016200"
PUT_ROWS: Final = "9196030201919b00ce2dc4bb0307c0c0c003c0c406757267656e74c0000001"
CLAIM: Final = "9199040390010300c0c202"
BYE: Final = "91920a09"

#: Host messages, and the leading fields that they decode to.
RESPONSES: Final = {
    "Welcome": ("91990101010107c4106b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b059000", (1, 1, 1, 7)),
    "PutResult": ("919302010b", (1, 11)),
    "PutRowsResult": ("91940302910d90", (2, [13])),
    "SettleAndClaimResult": ("91940404909101", (4, [], [1])),
    "LeasesLost": ("91920a9105", ([5],)),
    "Shutdown": ("91920ba3627965", ("bye",)),
    "ErrorResponse": ("91960801a5656d707479a16dc080", (1, "empty", "m")),
    "Event": ("919409a6706175736564cb3ff800000000000081a57175657565a171", ("paused", 1.5)),
    "Refused": ("91940cad77726f6e675f76657273696f6ea16d9101", ("wrong_version", "m", [1])),
}


def disposition(group: int, seq: int, counter: int, what: int) -> list[object]:
    """Return a disposition in the version 1 layout."""
    return [group, seq, counter, what, None, 0, 0, "", "", ""]
