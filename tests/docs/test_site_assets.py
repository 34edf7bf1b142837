"""The diagram, search terms, script and style sheet of the documentation site."""

import re
import xml.etree.ElementTree as ET

import pytest
from msgspec.structs import replace

from docs_diagram import GROUPS, arrows_of, state_diagram
from embedq.envelope.lifecycle import TRANSITIONS, State
from tests.docs.markdown import ROOT, anchors, blocks, pages
from tests.web.browser import new_page

DOCS = ROOT / "docs"
IDENTIFIER = '<td><code><span class="pre">concurrency_per_key</span></code></td>'
#: The markup that Sphinx generates for a table and for code blocks.
PAGE = f"""
<!doctype html><link rel="stylesheet" href="{(DOCS / "site.css").as_uri()}">
<script src="{(DOCS / "site.js").as_uri()}"></script>
<article>
<div class="table-wrapper"><table class="docutils">
<thead><tr>{"<th>Option</th>" * 4}</tr></thead><tbody><tr>{IDENTIFIER * 4}</tr></tbody>
</table></div>
<div class="highlight-python"><div class="highlight"><pre>x = {"1 + " * 60}1\n</pre></div></div>
<div class="highlight-console"><div class="highlight"><pre>$ embedq \\\n top\nok</pre></div></div>
<div class="highlight-output"><div class="highlight"><pre>5</pre></div></div>
</article>
"""


def test_diagram_has_exactly_the_transitions_of_the_table():
    drawn = [
        (state, target, event)
        for (source, target), events in arrows_of(TRANSITIONS).items()
        for state in GROUPS.get(source, [source])
        for event in events
    ]
    expected = [(row.source or "start", row.target or "removed", row.event) for row in TRANSITIONS]
    assert sorted(drawn) == sorted(expected)
    texts = {each.text for each in ET.fromstring(state_diagram(TRANSITIONS))}
    assert texts >= {*State, *(row.event for row in TRANSITIONS)}


def test_transition_without_a_position_is_an_error():
    added = replace(TRANSITIONS[0], source=State.ACKED, target=State.READY)
    with pytest.raises(LookupError, match="no arrow from acked to ready"):
        state_diagram([*TRANSITIONS, added])


def test_no_page_has_the_source_of_a_diagram():
    languages = {block.info for path in pages() for block in blocks(path.read_text("utf-8"))}
    assert not languages & {"mermaid", "dot", "plantuml"}


def test_only_the_schedules_page_has_cron_in_a_heading():
    """The search ranks pages with the word in a heading first, and ties alphabetically."""
    found = [
        path.name
        for path in pages()
        if any("cron" in anchor.split("-") for anchor in anchors(path.read_text("utf-8")))
    ]
    assert found == ["schedules.md"]


def test_reference_of_job_starts_with_its_description_and_defaults():
    reference = (DOCS / "reference" / "api.md").read_text("utf-8")
    assert re.search(r"### Broker\.job\n\nDeclare a function .*\n\nBy default, ", reference)


@pytest.mark.slow
@pytest.mark.system
def test_tables_and_code_fit_the_screen_and_code_is_copied(tmp_path):
    (tmp_path / "page.html").write_text(PAGE)
    with new_page(tmp_path.as_uri()) as page:
        for width, rows in ((1280, 1), (375, 4)):
            page.set_viewport_size({"width": width, "height": 700})
            page.goto((tmp_path / "page.html").as_uri())
            assert page.evaluate("document.documentElement.scrollWidth") == width
            boxes = [each.bounding_box() for each in page.locator("td .pre").all()]
            assert len({box["y"] for box in boxes}) == rows
            assert all(box["height"] < 20 for box in boxes)
        page.evaluate("copied = []; navigator.clipboard.writeText = (s) => copied.push(s); 0")
        for button in page.get_by_role("button").all():
            button.click()
        assert page.evaluate("copied") == [f"x = {'1 + ' * 60}1", "embedq \\\n top"]
