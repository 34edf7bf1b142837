"""The operation that records the limit keys which workers have computed."""

from __future__ import annotations

import msgspec

from embedq.storage.ops.base import Op, Transaction


class SaveLimitKeys(Op, msgspec.Struct):
    """Store keys by seq, for filters. A message that no longer exists is ignored."""

    keys: dict[int, str]

    def execute(self, tx: Transaction) -> None:
        for seq, key in self.keys.items():
            tx.execute(
                "INSERT INTO job_state(seq,limit_key) SELECT seq,? FROM msg WHERE seq=? "
                "ON CONFLICT(seq) DO UPDATE SET limit_key=excluded.limit_key",
                (key.encode(errors="surrogatepass"), seq),
            )
