#!/bin/sh
# Publishes a message over zbus, and then takes the oldest one and prints it as JSON.
# Listener: zbus://127.0.0.1:15555
# Usage:    sh client.sh http://127.0.0.1:15555 TEXT
set -eu
url=$1 text=$2

zbus() {
    curl --silent --show-error --fail --max-time 30 -H "mq: orders" "$@" "$url"
}

zbus -H "cmd: create" -H "channel: default" -H "mqType: disk" >/dev/null
# Returns when the message is on disk.
zbus -H "cmd: pub" -H "Content-Type: text/plain; charset=utf-8" --data-raw "$text" >/dev/null

# The listener acknowledges the message when it sends it. An empty queue returns status 604.
zbus -H "cmd: take" -H "channel: default"
echo
