"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.lease_recovery import ReissueTask as GiveAnew
from embedq.broker.leases import RecoveredLeases as Inheritance
from embedq.broker.leases import RecoveredLease as Inherited
from embedq.broker.lease_recovery import PresentedLease as Shown
