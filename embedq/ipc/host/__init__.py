"""The host side of IPC. Unless noted, its objects are used only on the server's event loop."""
