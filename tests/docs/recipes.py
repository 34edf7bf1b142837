"""The source code of each recipe in docs/recipes.md."""

from tests.docs.markdown import ROOT, blocks

SETUP, *SECTIONS = (ROOT / "docs" / "recipes.md").read_text("utf-8").split("\n## ")
RECIPES = {section.partition("\n")[0]: section for section in SECTIONS}


def source_of(title):
    return "\n\n".join(block.text for block in blocks(f"{SETUP}\n{RECIPES[title]}"))
