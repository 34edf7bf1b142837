"""Reads server-sent events."""

import json


def parse(lines):
    """Yield the fields of each event that has data."""
    fields = {}
    for line in lines:
        if line:
            name, _, value = line.partition(": ")
            fields[name] = value
            continue
        if "data" in fields:
            yield {**fields, "data": json.loads(fields["data"])}
        fields = {}
