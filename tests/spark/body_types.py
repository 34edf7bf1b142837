"""Sample body types from which tests derive Spark schemas."""

from dataclasses import dataclass


@dataclass
class Line:
    sku: str
    note: str | None
    count: int = 1


@dataclass
class Tree:
    children: "list[Tree]"
