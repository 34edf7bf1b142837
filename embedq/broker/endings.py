"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.dispositions import ACK as DONE
from embedq.broker.dispositions import Ack as Done
from embedq.broker.dispositions import Disposition as Ending
from embedq.broker.dispositions import Nack as Failed
from embedq.broker.dispositions import RELEASED as RELEASED
from embedq.broker.dispositions import RELEASED_TO_TAIL as RELEASED_TO_TAIL
from embedq.broker.dispositions import Rejected as Rejected
from embedq.broker.dispositions import Released as Released
from embedq.broker.settle import Settlement as Settlement
from embedq.broker.core import CompositeTask as Together
