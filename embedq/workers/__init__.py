"""Run consumers on threads, on an asyncio event loop or in worker processes.

`spec` validates a consumer, `manager` starts a pool for it, and `runner` calls its handler.
"""

from embedq.support.log_records import install_record_defaults as _install_record_defaults

_install_record_defaults()
