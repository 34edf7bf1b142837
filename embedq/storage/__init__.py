"""Message storage in SQLite: the `Store` interface, group commit, locking and recovery tools."""

from embedq.support.log_records import install_record_defaults as _install_record_defaults

_install_record_defaults()
