"""Run consumers on threads, on an asyncio event loop or in worker processes.

`spec` validates a consumer, `manager` starts a pool for it, and `runner` calls its handler.
"""
