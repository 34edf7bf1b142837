"""TEMP-ALIAS."""

from embedq.app.folder_watch import WatchedFile as WatchedFile  # noqa: PLC0414
