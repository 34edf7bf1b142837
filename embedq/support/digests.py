"""`hashlib.blake2b` and `hmac.compare_digest`, without the cost of loading OpenSSL."""

from typing import TYPE_CHECKING

__all__ = ["blake2b", "compare_digest"]

if TYPE_CHECKING:
    from hashlib import blake2b
    from hmac import compare_digest
else:
    try:
        from _blake2 import blake2b
        from _operator import _compare_digest as compare_digest
    except ImportError:  # These modules are details of CPython.
        from hashlib import blake2b
        from hmac import compare_digest
