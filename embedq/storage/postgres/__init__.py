"""The PostgreSQL store. Only `driver` imports psycopg, when it opens the first connection."""
