"""How the Python API, the commands, the dashboard and the metrics read a database.

See `view` for the rule that decides between the store and the host.
"""
