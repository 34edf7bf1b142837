"""Draw the message lifecycle as an SVG state diagram.

The arrows and their labels come from the transition table. This module only positions them.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from embedq.envelope.lifecycle import Transition

_START: Final = "start"
_END: Final = "removed"
_WIDTH: Final = 510
_HEIGHT: Final = 560
_LINE_HEIGHT: Final = 16

#: An event that leaves all states of a group for one target is drawn once. Largest group first.
GROUPS: Final = {"unsettled": {"delayed", "ready", "leased"}, "waiting": {"delayed", "ready"}}

#: The x, y, width and height of each state and group.
_BOXES: Final = {
    "unsettled": (10, 58, 490, 282),
    "waiting": (25, 84, 395, 78),
    "delayed": (110, 112, 110, 34),
    "ready": (280, 112, 120, 34),
    "leased": (150, 280, 250, 34),
    "expired": (10, 410, 95, 34),
    "dead": (120, 410, 170, 34),
    "acked": (305, 410, 145, 34),
    _END: (10, 514, 490, 34),
}


class _Route(NamedTuple):
    """The SVG path of an arrow, and the position of the first line of its label."""

    path: str
    x: int
    y: int


_ROUTES: Final = {
    (_START, "delayed"): _Route("M250 22H170V112", 92, 44),
    (_START, "ready"): _Route("M250 22H340V112", 346, 44),
    ("delayed", "ready"): _Route("M220 129H280", 235, 122),
    ("ready", "leased"): _Route("M300 146V280", 306, 225),
    ("leased", "leased"): _Route("M400 288H424V306H400", 430, 301),
    ("leased", "ready"): _Route("M375 280V146", 381, 193),
    ("leased", "delayed"): _Route("M170 280V146", 176, 225),
    ("leased", "dead"): _Route("M170 314V410", 176, 370),
    ("leased", "acked"): _Route("M320 314V410", 326, 378),
    ("waiting", "expired"): _Route("M40 162V410", 46, 378),
    ("waiting", "dead"): _Route("M132 162V410", 95, 225),
    ("unsettled", "dead"): _Route("M250 340V410", 256, 378),
    ("unsettled", "acked"): _Route("M364 340V410", 370, 378),
    ("unsettled", _END): _Route("M485 340V514", 432, 474),
    ("expired", _END): _Route("M40 444V514", 46, 474),
    ("dead", _END): _Route("M170 444V514", 176, 474),
    ("acked", _END): _Route("M320 444V514", 326, 482),
}


def arrows_of(transitions: Iterable[Transition]) -> dict[tuple[str, str], list[str]]:
    """Return the events of each arrow, by its source (a state or a group) and its target."""
    sources: dict[tuple[str, str], set[str]] = {}
    for row in transitions:
        key = (str(row.event), str(row.target or _END))
        sources.setdefault(key, set()).add(str(row.source or _START))
    arrows: dict[tuple[str, str], list[str]] = {}
    for (event, target), states in sources.items():
        for group, members in GROUPS.items():
            if members <= states:
                states.difference_update(members)
                states.add(group)
        for source in sorted(states):
            arrows.setdefault((source, target), []).append(event)
    return arrows


def _boxes() -> Iterator[str]:
    for name, (x, y, width, height) in _BOXES.items():
        kind = "group" if name in GROUPS else "end" if name == _END else "state"
        yield f'<rect class="{kind}" x="{x}" y="{y}" width="{width}" height="{height}" rx="8"/>'
        if name in GROUPS:
            yield f'<text class="caption" x="{x + 10}" y="{y + 18}">{name}</text>'
        else:
            yield f'<text class="name" x="{x + width // 2}" y="{y + 22}">{name}</text>'


def _arrow(source: str, target: str, events: list[str]) -> Iterator[str]:
    route = _ROUTES.get((source, target))
    if route is None:
        raise LookupError(
            f"the diagram has no arrow from {source} to {target} for {', '.join(events)}. "
            "Add one to _ROUTES in tools/docs_diagram.py."
        )
    yield f'<path class="arrow" d="{route.path}"/>'
    for line, event in enumerate(events):
        yield f'<text x="{route.x}" y="{route.y + line * _LINE_HEIGHT}">{event}</text>'


def state_diagram(transitions: Iterable[Transition]) -> str:
    """Return the SVG document. It has its own background, so it is legible on a dark page."""
    arrows = arrows_of(transitions)
    shapes = [*_boxes(), *(part for ends in arrows for part in _arrow(*ends, arrows[ends]))]
    body = "\n".join(shapes)
    return f"""\
<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{_HEIGHT}" \
viewBox="0 0 {_WIDTH} {_HEIGHT}">
<!-- Generated from embedq/envelope/lifecycle.py by tools/gendocs.py. Do not edit. -->
<style>
text {{ font: 13px Menlo, Consolas, "Liberation Mono", monospace; fill: #1a1f2c; }}
.name {{ font-size: 15px; font-weight: bold; text-anchor: middle; }}
.caption {{ font-style: italic; fill: #5f687b; }}
.state {{ fill: #e8edff; stroke: #3452cf; }}
.end {{ fill: #f0f1f4; stroke: #5f687b; }}
.group {{ fill: none; stroke: #8991a3; stroke-dasharray: 5 4; }}
.arrow {{ fill: none; stroke: #1a1f2c; stroke-width: 1.25; marker-end: url(#head); }}
</style>
<marker id="head" markerWidth="8" markerHeight="8" refX="8" refY="4" orient="auto">
<path d="M0 0.5L8 4L0 7.5Z" fill="#1a1f2c"/>
</marker>
<rect width="100%" height="100%" rx="8" fill="#fff"/>
<circle cx="250" cy="22" r="7" fill="#1a1f2c"/>
{body}
</svg>
"""
