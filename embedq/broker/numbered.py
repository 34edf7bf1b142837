"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.idempotence import IdempotentPuts as NumberedPuts
from embedq.broker.idempotence import RequestLog as Numbers
from embedq.broker.aio import aput_idempotent as aput_rows
from embedq.broker.encoding import plain_row as plain_row
