"""The client side of IPC. Importing these modules does not load asyncio."""
