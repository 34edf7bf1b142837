"""The files of a database: paths, locks, free space, the WAL and the crash log."""
