"""TEMP-ALIAS."""

from embedq_transports.pending_puts import PendingPuts as Unstored
