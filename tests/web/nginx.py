"""The shell command that starts nginx on the port of a test."""

# `run_server` chooses the port, which nginx reads only from its configuration file.
LAUNCH = 'sed "s/LISTEN/$1/" template > nginx.conf; exec "$0" -p "$PWD" -c nginx.conf -e stderr'
