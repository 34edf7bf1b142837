"""TEMP-ALIAS."""

# ruff: noqa: I001, RUF022, RUF100, PLC0414, N811
from embedq.ipc.protocol import VERSIONS as VERSIONS
from embedq.ipc.protocol import OVERHEAD as OVERHEAD
from embedq.ipc.protocol import ProtocolError as ProtocolError
from embedq.ipc.protocol import LeaseToken as Token
from embedq.ipc.protocol import HeldLease as Held
from embedq.ipc.protocol import WireDisposition as WireEnding
from embedq.ipc.protocol import WireLease as WireLease
from embedq.ipc.protocol import Request as Request
from embedq.ipc.protocol import Hello as Hello
from embedq.ipc.protocol import Put as Put
from embedq.ipc.protocol import PutRows as PutRows
from embedq.ipc.protocol import SettleAndClaim as Exchange
from embedq.ipc.protocol import Cancel as Cancel
from embedq.ipc.protocol import Extend as Extend
from embedq.ipc.protocol import AutoRenew as Keep
from embedq.ipc.protocol import Call as Call
from embedq.ipc.protocol import Subscribe as Listen
from embedq.ipc.protocol import Bye as Bye
from embedq.ipc.protocol import Response as Answer
from embedq.ipc.protocol import Welcome as Welcome
from embedq.ipc.protocol import PutResult as Stored_
from embedq.ipc.protocol import PutRowsResult as Receipts
from embedq.ipc.protocol import SettleAndClaimResult as Exchanged
from embedq.ipc.protocol import Ok as Done
from embedq.ipc.protocol import CallResult as Result
from embedq.ipc.protocol import CallProgress as Progress
from embedq.ipc.protocol import ErrorResponse as Failed
from embedq.ipc.protocol import Event as Told
from embedq.ipc.protocol import LeasesLost as Lost
from embedq.ipc.protocol import Shutdown as Leaving
from embedq.ipc.protocol import Refused as Refused
from embedq.ipc.protocol import AnyRequest as Requests
from embedq.ipc.protocol import AnyResponse as Answers
from embedq.ipc.protocol import encode as encode
from embedq.ipc.protocol import encode_valid as encode_valid
from embedq.ipc.protocol import decode_requests as decode_requests
from embedq.ipc.protocol import decode_responses as decode_answers

__all__ = [
    "VERSIONS",
    "OVERHEAD",
    "ProtocolError",
    "Token",
    "Held",
    "WireEnding",
    "WireLease",
    "Request",
    "Hello",
    "Put",
    "PutRows",
    "Exchange",
    "Cancel",
    "Extend",
    "Keep",
    "Call",
    "Listen",
    "Bye",
    "Answer",
    "Welcome",
    "Stored_",
    "Receipts",
    "Exchanged",
    "Done",
    "Result",
    "Progress",
    "Failed",
    "Told",
    "Lost",
    "Leaving",
    "Refused",
    "Requests",
    "Answers",
    "encode",
    "encode_valid",
    "decode_requests",
    "decode_answers",
]
Stored_.__name__ = "Stored_"
Receipts.__name__ = "Receipts"
Exchanged.__name__ = "Exchanged"
