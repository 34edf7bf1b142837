"""This process as the host or a client of a database: settings, roles, failover and sidecars."""
