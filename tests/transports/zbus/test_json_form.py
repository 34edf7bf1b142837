"""A listener warns once about JSON that is sent with the content type of a form."""

from __future__ import annotations

import json

import pytest

FORM = "application/x-www-form-urlencoded"
WARNING = "send the header 'Content-Type: application/json'"


@pytest.mark.parametrize("body", [b'{"size": 3}', b' ["a=b&c"]\n'])
def test_json_in_a_form_logs_one_warning(queue, http, listener, caplog, body):
    for _ in range(2):
        assert http().query(body, cmd="pub", mq="q", Content_Type=FORM).status == 200
    assert caplog.text.count(WARNING) == 1
    assert listener.stats.counts["json_form"] == 2
    assert json.loads(queue.peek(1)[0].body).keys() == {"attributes", "files"}


def test_rpc_call_logs_the_warning(queue, http, caplog):
    http().query(b"{}", path="/q/function", Content_Type=FORM)
    assert WARNING in caplog.text


@pytest.mark.parametrize(
    ("body", "content_type"),
    [(b"size=3", FORM), (b"[a]=1", FORM), (b"3", FORM), (b"{}", "application/json")],
)
def test_other_bodies_log_no_warning(queue, http, caplog, body, content_type):
    assert http().query(body, cmd="pub", mq="q", Content_Type=content_type).status == 200
    assert WARNING not in caplog.text
