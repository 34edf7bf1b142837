"""The code blocks of docs/spark-jobs.md."""

from tests.docs.markdown import ROOT, blocks

PAGE = (ROOT / "docs/spark-jobs.md").read_text("utf-8")
GUIDE = list(blocks(PAGE.partition("\n## Failures and cancellation\n")[0]))
*APPLICATION, ENQUEUE, CANCEL = [block.text for block in GUIDE if block.info.startswith("python")]
