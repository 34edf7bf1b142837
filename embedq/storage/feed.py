"""TEMP-ALIAS."""
# ruff: noqa: F401, I001, PLC0414

from embedq.storage.scan import ScanSource as Feed
from embedq.storage.scan import ScanResult as Part
from embedq.storage.scan import ScanInfo as Survey
from embedq.storage.scan import ScanRequest as Wanted
from embedq.storage.scan import Extent as Extent
from embedq.storage.scan import GroupInfo as Member
from embedq.storage.scan import nth_after as nth_after
from embedq.storage.scan import list_names as heading
from embedq.storage.scan import check_offsets as check_held
from embedq.storage.scan import first_since as first_since
from embedq.storage.scan import scan_info as survey
from embedq.storage.scan import read as read
