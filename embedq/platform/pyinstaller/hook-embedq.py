"""Tells PyInstaller about data files, and about the modules that embedq imports by name."""

from PyInstaller.utils.hooks import collect_data_files, collect_entry_point, collect_submodules

from embedq.net.discovery import ENTRY_POINTS
from embedq.support.runtime_modules import JOB_MODULES

#: These have optional dependencies. PyInstaller finds them if the program imports them.
_OPTIONAL = tuple(f"embedq.{name}" for name in "__main__ cli contrib spark testing web".split())

datas, hiddenimports = collect_entry_point(ENTRY_POINTS)
datas += collect_data_files("embedq")
hiddenimports += collect_submodules("embedq", lambda name: not name.startswith(_OPTIONAL))
hiddenimports += JOB_MODULES
