"""The code blocks of docs/deployment.md, and the example Kubernetes manifest."""

from tests.docs.markdown import ROOT, blocks

PAGE = (ROOT / "docs" / "deployment.md").read_text(encoding="utf-8")
MANIFEST = (ROOT / "examples" / "kubernetes.yaml").read_text(encoding="utf-8")


def only_block(info: str) -> str:
    (text,) = [each.text for each in blocks(PAGE) if each.info == info]
    return text
