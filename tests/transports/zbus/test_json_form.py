"""JSON that has the content type of a form, which is the default of curl, is stored as JSON."""

from __future__ import annotations

import json

import pytest

from embedq.payload import JSON

FORM = "application/x-www-form-urlencoded"


@pytest.mark.parametrize("body", [b'{"phone": "+49 1", "rate": "%41"}', b' ["a=b&c"]\n'])
def test_json_object_or_array_is_stored_unchanged(queue, http, body):
    assert http().query(body, cmd="pub", mq="q", Content_Type=FORM).status == 200
    [message] = queue.peek(1)
    assert (message.kind, message.body) == (JSON, body)


@pytest.mark.parametrize("body", [b"size=3", b"[a]=1", b"3"])
def test_other_bodies_are_parsed_as_forms(queue, http, body):
    assert http().query(body, cmd="pub", mq="q", Content_Type=FORM).status == 200
    assert json.loads(queue.peek(1)[0].body).keys() == {"attributes", "files"}
