"""The decoder of ZeroMQ's wire protocol."""

from itertools import pairwise

import pytest
from hypothesis import given, strategies as st

from embedq.ipc import zmtp
from embedq.ipc.protocol import ProtocolError

GREETING = zmtp.HANDSHAKE[:64]
MAX_BYTES = 300
BODIES = st.binary() | st.sampled_from([bytes(255), bytes(256), bytes(MAX_BYTES)])
FRAMES = st.lists(st.tuples(st.sampled_from([0, zmtp.MORE, zmtp.COMMAND]), BODIES), max_size=6)


@given(FRAMES, st.data())
def test_frames_do_not_depend_on_the_boundaries_of_reads(frames, data):
    stream = GREETING + b"".join(zmtp.header(len(body), flags) + body for flags, body in frames)
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)))))
    decoder = zmtp.FrameDecoder(max([MAX_BYTES, *(len(body) for _, body in frames)]))
    reads = [stream[start:end] for start, end in pairwise([0, *cuts, len(stream)])]
    assert [frame for read in reads for frame in decoder.feed(read)] == frames


@pytest.mark.parametrize(
    "stream",
    [GREETING + zmtp.header(MAX_BYTES + 1), GREETING.replace(b"NULL\0", b"CURVE"), b"GET " * 16],
    ids=["large frame", "another mechanism", "another protocol"],
)
def test_invalid_input_is_refused_without_waiting_for_more(stream):
    with pytest.raises(ProtocolError):
        zmtp.FrameDecoder(MAX_BYTES).feed(stream)
