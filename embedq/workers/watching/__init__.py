"""Watching files, for `embedq dev` and `Queue.watch_folder`."""
