"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.encoding import check_batch as check_batch
from embedq.broker.encoding import row_from_draft as row_of
from embedq.broker.encoding import body_too_large as too_large
