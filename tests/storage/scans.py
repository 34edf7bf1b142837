"""Read the result of a range scan as rows."""

from __future__ import annotations

from embedq.storage.read import scan


def everything(connection, wanted):
    """Read a range part by part; return rows as dicts."""
    rows = []
    after = wanted.after
    while after < wanted.through:
        part = scan.read(connection, wanted)
        assert part.reached > after
        rows += rows_of(wanted, part)
        after = part.reached
        wanted = wanted.remaining_after(part)
    return rows


def rows_of(wanted, part):
    places = dict.fromkeys(part.texts, 0)
    lists = {
        name: [int(one) if one else None for one in lines.decode().split("\n")]
        for name, lines in part.numbers.items()
    }
    rows = []
    for n in range(part.rows):
        row = {name: numbers[n] for name, numbers in lists.items()} | part.same
        for name in set(part.texts) & row.keys() - part.same.keys():
            if (length := row[name]) is not None:
                row[name] = part.texts[name][places[name] : places[name] + length]
                places[name] += length
        row.update(dict.fromkeys(set(wanted.columns) - row.keys(), row["position"]))
        rows.append(row)
    assert not part.rows or {len(numbers) for numbers in lists.values()} == {part.rows}
    assert places == {name: len(data) for name, data in part.texts.items()}
    return rows
