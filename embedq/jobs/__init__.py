"""Background jobs: function calls with results, schedules and resumable steps."""

import os

# The modules in this folder are imported as `embedq.jobs.NAME`, which is their released path.
__path__.append(os.path.join(__path__[0], "moved"))  # noqa: PTH118  # pathlib is slow to import
