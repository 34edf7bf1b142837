"""The shared quotas of a database: their declared and changed values, and their meters.

The table `quota` has the values. Usage and holds are rows of `rate_usage`, so they expire alike.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import msgspec

from embedq.broker.limits.meter import Allowance, Meter
from embedq.broker.limits.options import LimitValues, QuotaValues, parse_values
from embedq.errors import InvalidOption
from embedq.storage.database import Connection
from embedq.storage.read.limits import QUOTA_GROUP, stored_quotas, stored_usage

_log = logging.getLogger("embedq")

_HOLD: Final = "hold"
_decode_key = msgspec.json.Decoder(str | None).decode
_decode_values = msgspec.json.Decoder(QuotaValues).decode


class _WindowName(msgspec.Struct, array_like=True):
    quota: str
    key: str | None
    kind: str = ""


_decode_window = msgspec.json.Decoder(_WindowName).decode


def window_name(owner: str | tuple[str, str] | None, key: str | None) -> str:
    """Return the stored name of an account. `owner` is a quota's name or a limit's scope."""
    return msgspec.json.encode((owner, key)).decode()


def hold_name(quota: str, key: str | None) -> str:
    """Return the name under which the holds of an account are stored."""
    return msgspec.json.encode((quota, key, _HOLD)).decode()


class QuotaState:
    """One quota. All access requires the writer lock."""

    def __init__(self, name: str) -> None:
        self.name = name
        #: None until an application has declared values.
        self.declared: QuotaValues | None = None
        #: The results of `Quota.set` by key. Those of the whole quota have the key None.
        self.overrides: dict[str | None, QuotaValues] = {}
        self.meter = Meter(LimitValues(), name)

    def values(self, key: str | None = None, default: QuotaValues | None = None) -> QuotaValues:
        """Return the effective values of the whole quota, or the two values of a key.

        `default` takes the place of a missing declaration.
        """
        whole = {**(self.declared or default or {}), **self.overrides.get(None, {})}
        if key is None:
            return whole
        each = {"rate": whole.get("rate_per_key"), "concurrency": whole.get("concurrency_per_key")}
        return each | self.overrides.get(key, {})

    def configure(self, key: str | None = None) -> None:
        """Give the meter the current values of the whole quota or of a key."""
        if key is not None:
            self.meter.configure_key(key, self._allowance(key) if key in self.overrides else None)
        else:
            keys = {each: self._allowance(each) for each in self.overrides if each is not None}
            self.meter.configure(parse_values(self.values()), keys)

    def _allowance(self, key: str) -> Allowance:
        values = parse_values(self.values(key))
        return Allowance(values.rate, values.concurrency)

    def overrides_after(self, declared: QuotaValues) -> QuotaValues:
        """Return the overrides of the whole quota that a declaration leaves in effect."""
        overrides = self.overrides.get(None, {})
        if self.declared is None:
            return overrides
        old, new = parse_values(self.declared), parse_values(declared)
        return {k: v for k, v in overrides.items() if getattr(old, k) == getattr(new, k)}


class Quotas:
    """The quotas by name. All access requires the writer lock."""

    def __init__(self) -> None:
        self._quotas: dict[str, QuotaState] = {}
        #: The quotas whose usage must be loaded before it is used again.
        self.outdated: set[str] = set()

    @property
    def by_name(self) -> Mapping[str, QuotaState]:
        """The quotas that have been stored or used."""
        return self._quotas

    def get(self, name: str) -> QuotaState:
        """Return a quota. One that was never declared or changed has no limits."""
        if name not in self._quotas:
            self._quotas[name] = QuotaState(name)
            self.outdated.add(name)  # it can have a stored hold
        return self._quotas[name]

    def load_values(self, db: Connection) -> None:
        """Replace the values of all quotas with the stored ones."""
        for quota in self._quotas.values():
            quota.declared, quota.overrides = None, {}
        for name, key, declared, overrides in stored_quotas(db):
            try:
                self._load_row(self.get(name), _decode_key(key), declared, overrides)
            except (msgspec.MsgspecError, TypeError, InvalidOption) as error:
                _log.warning("ignoring damaged values of quota %r: %s", name, error)
        for quota in self._quotas.values():
            quota.configure()
        self.outdated.update(self._quotas)

    @staticmethod
    def _load_row(quota: QuotaState, key: str | None, declared: str | None, changed: str) -> None:
        if declared is not None:
            parse_values(values := _decode_values(declared))
            quota.declared = values
        parse_values(values := _decode_values(changed))
        if values:
            quota.overrides[key] = values

    def load_usage(self, db: Connection, now_ms: int, monotonic_ms: int) -> None:
        """Replace the usage and the holds of the outdated quotas with the stored ones."""
        costs: defaultdict[str, list[tuple[str | None, int, int]]] = defaultdict(list)
        holds = costs.copy()
        for name, cost, expires in stored_usage(db, QUOTA_GROUP, now_ms):
            with suppress(msgspec.MsgspecError):  # a damaged row
                window = _decode_window(name)
                rows = holds if window.kind == _HOLD else costs
                rows[window.quota].append((window.key, cost, expires - now_ms))
        for name in self.outdated:
            meter = self._quotas[name].meter
            meter.load(costs[name], monotonic_ms)
            meter.holds = {}
            for key, _, remaining in holds[name]:
                meter.hold(key, monotonic_ms + remaining)
            meter.reset_members()
        self.outdated = set()
