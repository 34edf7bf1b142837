"""The limit of open files of this process."""

import sys

if sys.platform == "win32":
    from embedq.platform.windows.open_files import *
else:
    from embedq.platform.posix.open_files import *
