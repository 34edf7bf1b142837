"""Messages whose body is their limit key, for the tests of limits and fairness."""

from embedq.message import draft
from tests.broker.support import seqs


def put(engine, keys, **options):
    drafts = [draft(key.encode(), 0, {"limit-key": key}, **options) for key in keys]
    return seqs(engine.put_drafts(engine.queue("orders"), drafts))


def keys_of(leases):
    return "".join(lease.message.body.decode() for lease in leases)
