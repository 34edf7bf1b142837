"""The keys in `job_state.attempts` are part of the storage format."""

from embedq.storage import job_state_keys


def test_keys_match_those_of_earlier_releases():
    assert job_state_keys.timers("fetch", 2) == "\u001c2 fetch"
    assert job_state_keys.REORDERED_TIMERS == "\u001creordered"
    assert job_state_keys.patch("fetch") == "\u001cpatched fetch"
    assert job_state_keys.start_marker(7) == "\u001cstarted 7"
    assert job_state_keys.warning("too slow") == "\u001dtoo slow"
    assert job_state_keys.suspension(7) == "\u001e7"
    assert job_state_keys.decoded("approval") == "\u001fapproval"
