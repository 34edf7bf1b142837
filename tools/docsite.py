"""Build the documentation site into build/docs. docs/conf.py has its configuration."""

import argparse
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

ROOT: Final = Path(__file__).resolve().parent.parent
SITE: Final = ROOT / "build" / "docs"
#: An HTML element or a CSS rule that makes the browser load a URL with a host name.
_REMOTE: Final = re.compile(
    r"""(?:<\w+\b[^<>]*\bsrc=|<link\b[^<>]*\bhref=|\burl\(|@import )"""
    r"""["']?((?:https?:)?//[^"')\s]+)"""
)


def build() -> bool:
    """Run Sphinx, and return whether it finished without warnings."""
    # An incremental build would not repeat the warnings of unchanged pages.
    shutil.rmtree(SITE, ignore_errors=True)
    with TemporaryDirectory() as cache:
        options = ["--quiet", "--fail-on-warning", "--nitpicky", "--jobs=auto"]
        folders = [f"--conf-dir={ROOT / 'docs'}", f"--doctree-dir={cache}", str(ROOT), str(SITE)]
        return subprocess.call([sys.executable, "-m", "sphinx", *options, *folders]) == 0


def remote_resources(site: Path) -> list[tuple[Path, str]]:
    """List the files of a site that load something from another host, each with the URL."""
    return [
        (path, url)
        for path in sorted([*site.rglob("*.html"), *site.rglob("*.css")])
        for url in _REMOTE.findall(path.read_text(encoding="utf-8"))
    ]


def serve(port: int) -> int:
    """Serve the site on loopback until Ctrl-C, and return the exit code."""
    handler = partial(SimpleHTTPRequestHandler, directory=str(SITE))
    try:
        server = ThreadingHTTPServer(("127.0.0.1", port), handler)
    except (OSError, OverflowError) as error:
        print(f"cannot listen on port {port}: {error}. Use --serve PORT.", file=sys.stderr)
        return 1
    with server, suppress(KeyboardInterrupt):
        print(f"serving http://127.0.0.1:{server.server_port}/ until Ctrl-C", flush=True)
        server.serve_forever()
    return 0


def main(arguments: Sequence[str] | None = None) -> int:
    """Build and check the site, optionally serve it, and return the exit code."""
    parser = argparse.ArgumentParser(prog="dev.py docs", description=__doc__)
    parser.add_argument(
        "--serve",
        nargs="?",
        const=8000,
        type=int,
        metavar="PORT",
        help="then serve it on 127.0.0.1 (default port: %(const)s)",
    )
    options = parser.parse_args(arguments)
    if not build():
        print(
            "the site must build without warnings. Correct those above; "
            "a page that is in no toctree belongs in NAVIGATION in docs/conf.py.",
            file=sys.stderr,
        )
        return 1
    if remote := remote_resources(SITE):
        for path, url in remote:
            print(f"{path} loads {url}", file=sys.stderr)
        print("the site must not use other hosts. Copy these files to docs/.", file=sys.stderr)
        return 1
    print(f"built {SITE / 'index.html'}")
    return 0 if options.serve is None else serve(options.serve)


if __name__ == "__main__":
    raise SystemExit(main())
