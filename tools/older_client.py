"""Install zbuspy 1.0.20 into its own directory in this environment, and print the path.

The environment already has zbuspy 1.2.0 under the same package name. The interoperability tests
read the path from EMBEDQ_ZBUSPY.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

CLIENT = "zbuspy==1.0.20"
FOLDER = Path(sys.prefix) / CLIENT.replace("==", "-")


def main() -> int:
    """Install the client atomically, unless it is already installed."""
    if not FOLDER.exists():
        with TemporaryDirectory(dir=sys.prefix) as folder:
            made = Path(folder) / "made"
            # Its dependency, websocket-client, is already installed.
            pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps"]
            done = subprocess.run(
                [*pip, "--target", str(made), CLIENT], stdout=sys.stderr, check=False
            )
            if done.returncode:
                return done.returncode
            made.rename(FOLDER)
    print(FOLDER)
    return 0


if __name__ == "__main__":
    sys.exit(main())
