"""The pools that run a consumer on threads, as asyncio tasks or in worker processes."""
