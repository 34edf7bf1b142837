"""`Quota`: rate and concurrency limits that jobs and consumers of any queue share."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, TypedDict, Unpack

from embedq.broker.async_variant import async_variant
from embedq.broker.limits.options import (
    DeclaredQuota,
    QuotaValues,
    check_quota_fields,
    excess_message,
    parse_rate,
    parse_values,
)
from embedq.broker.limits.quota_status import QuotaQuery, QuotaStatus
from embedq.clock import parse_duration
from embedq.errors import InvalidOption, LimitExceeded
from embedq.names import check_quota_name, key_text
from embedq.policy import Duration
from embedq.support.unknown_names import check_known

if TYPE_CHECKING:
    from embedq.broker.admin import Admin
    from embedq.node.backend import BackendHolder

_STATUS_KEYS: Final = 20


class QuotaOptions(TypedDict, total=False):
    """The values of a quota. None means unlimited."""

    rate: str | None
    concurrency: int | None
    rate_per_key: str | None
    concurrency_per_key: int | None


class Quota(DeclaredQuota):
    """Limits that jobs and consumers of any queue share. `Broker.quota` returns it.

    The methods work in any process, also in a running job. A `key` is a limit key, which is
    converted to text like the result of `limit_key`.

    Attributes:
        name: The name under which all processes share the quota.
    """

    def __init__(self, holder: BackendHolder, name: str) -> None:
        super().__init__(check_quota_name(name))
        self._holder = holder

    def declare(self, options: QuotaOptions) -> None:
        """Record the values of `Broker.quota`."""
        values = _checked("broker.quota", options, None)
        if self.declared is not None and parse_values(self.declared) != parse_values(values):
            raise InvalidOption(
                f"quota {self.name!r} is already declared with other values: {self.declared}",
                hint=f"refer to it with broker.quota({self.name!r}), or change it with set()",
                argument="name",
            )
        self.declared = values

    def set(self, *, key: object = None, **values: Unpack[QuotaOptions]) -> None:
        """Override values for all processes, until they are reset.

        A worker that declares another value than before also resets that value of the whole quota.

        Args:
            key: Change only this key, which has the values `rate` and `concurrency`.
            **values: The options of `Broker.quota`. None means unlimited.
        """
        if not values:
            raise InvalidOption(
                "Quota.set needs a value to change, but got none",
                hint='pass a value such as rate="100/m" or concurrency=10',
            )
        checked = _checked("quota.set", values, key_text(key))
        self._admin().quota_set(self.name, key_text(key), checked)

    def reset(self, *names: str, key: object = None) -> None:
        """Undo `set`, so that the declared values apply again.

        Args:
            *names: The values to reset, such as "rate". The default is all.
            key: Reset the values of this key instead of those of the whole quota.
        """
        check_quota_fields(names, key_text(key))
        self._admin().quota_reset(self.name, key_text(key), list(names))

    def hold(self, duration: Duration, *, key: object = None) -> None:
        """Start no calls for a time, such as after a 429 response. Running calls continue.

        Args:
            duration: How long to wait. It never shortens an earlier hold, but 0 ends it.
            key: Delay only the calls with this key.
        """
        seconds = parse_duration(duration, "duration")
        self._admin().quota_hold(self.name, key_text(key), seconds)

    def status(self, *, key: object = None) -> QuotaStatus:
        """Return the effective values and the usage.

        Args:
            key: The only key to include in `keys`. The default is the 20 busiest.
        """
        return self._status(key_text(key), _STATUS_KEYS)

    aset = async_variant(set)  # noqa: A003
    areset = async_variant(reset)
    ahold = async_variant(hold)
    astatus = async_variant(status)

    def _status(self, key: str | None, keys: int) -> QuotaStatus:
        (status,) = self._holder.view.quota_list(QuotaQuery(self.name, key, keys, self.declared))
        return status

    def _admin(self) -> Admin:
        """Return the host, which knows the declaration even if no worker has started yet."""
        admin = self._holder.backend.admin
        if self.declared is not None:
            admin.quota_declare(self.name, self.declared)
        return admin

    def check_cost(self, cost: int, key: str, job: str) -> None:
        """Raise LimitExceeded if a cost exceeds the declared rate and also the effective one."""
        declared = parse_values(self.declared or {})
        if all(not rate or cost <= rate.count for rate in (declared.rate, declared.rate_per_key)):
            return
        status = self._status(key, 0)
        for text in (status.rate, status.keys[0].rate):
            if text is not None and cost > (rate := parse_rate(text)).count:
                raise LimitExceeded(
                    f"job {job!r} cannot run: {excess_message(cost, rate, self.name)}",
                    hint="split the work into smaller calls, or raise the rate",
                )

    def __repr__(self) -> str:
        return f"<Quota {self.name!r}>"


def _checked(function: str, options: Any, key: str | None) -> QuotaValues:  # noqa: ANN401
    check_known(function, options, QuotaOptions)
    check_quota_fields(options, key)
    parse_values(options)
    return dict(options)
