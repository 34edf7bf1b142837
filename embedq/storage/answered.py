"""TEMP-ALIAS."""
# ruff: noqa: F401, I001

from embedq.storage.ops import PutResult as Answer
from embedq.storage.ops import decode_put_results as decode
from embedq.storage.ops import rows_put_result as of_rows
