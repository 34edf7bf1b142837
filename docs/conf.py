"""Sphinx configuration of the documentation site. Build it with `python3 tools/dev.py docs`.

The source directory is the repository root, so relative links work both on the site and in the
repository. The pages are plain Markdown; the navigation is added while they are read.
"""

import runpy
import shutil
from pathlib import Path

from pygments.lexers.special import TextLexer
from sphinx.application import Sphinx

#: The sections of the sidebar and their pages, relative to docs/. Every page must be listed.
NAVIGATION = {
    "Introduction": "getting-started migrating guarantees ../examples/README README",
    "Jobs": """
        jobs retries finding-jobs schedules workflows rate-limits outbox testing frameworks recipes
    """,
    "Queues": "queues consumers",
    "Production": "deployment configuration postgresql security performance",
    "Operations": "dashboard operations monitoring import-export backup-and-recovery upgrading",
    "Network": "http-api listeners protocols/* ../transports/README",
    "Spark": "spark spark-jobs streams spark-pipelines",
    "Reference": "reference/api reference/cli reference/*",
    "Project": "../CHANGELOG ../SECURITY ../CONTRIBUTING",
    "Internals": "internals/architecture internals/*",
}

project = "embedq"
release = runpy.run_path(str(Path(__file__).parent.parent / "embedq/version.py"))["__version__"]

extensions = ["myst_parser"]
root_doc = "README"
source_suffix = {".md": "markdown", ".py": "markdown"}
include_patterns = ["*.md", "docs/**.md", "examples/**.md", "examples/**.py", "transports/*.md"]
# Hidden folders include the virtual environments, which are slow to scan.
exclude_patterns = [".*", "build"]
myst_heading_anchors = 6
# Smart quotes would also turn the `--` of an option into a dash.
smartquotes = False

html_theme = "furo"
html_title = f"embedq {release}"
html_static_path = ["site.css", "site.js"]
html_css_files = ["site.css"]
html_js_files = ["site.js"]
html_copy_source = False
html_show_copyright = False
html_use_index = False


def toctree(entries: list[str], *options: str) -> str:
    """Return a directive that adds pages to the sidebar without showing them in the text."""
    return "\n".join(["\n```{toctree}", ":hidden:", ":glob:", *options, *entries, "```\n"])


def prepare_source(app: Sphinx, name: str, source: list[str]) -> None:
    """Show an example program as a page, and add the navigation to the index pages."""
    path = app.env.doc2path(name)
    if path.suffix == ".py":
        title = name.removeprefix("examples/")
        source[0] = f"# `{title}.py`\n\n````python\n{source[0]}````\n"
    elif name == root_doc:
        for caption, pages in NAVIGATION.items():
            entries = [f"docs/{page}" for page in pages.split()]
            source[0] += toctree(entries, f":caption: {caption}")
    elif name == "examples/README":
        source[0] += toctree(["**"])


def write_index(app: Sphinx, error: Exception | None) -> None:
    """Make the README the home page."""
    if error is None:
        shutil.copyfile(app.outdir / f"{root_doc}.html", app.outdir / "index.html")


def setup(app: Sphinx) -> None:
    """Register the event handlers, and show the output of examples as plain text."""
    app.connect("source-read", prepare_source)
    app.connect("build-finished", write_index)
    app.add_lexer("output", TextLexer)
