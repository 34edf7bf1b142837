"""A cron step that exceeds its field is accepted with a warning."""

import pytest

from embedq import Broker


@pytest.fixture(params=["declared", "set"])
def define(request):
    broker = Broker(":memory:")
    job = broker.job(lambda: None, name="report")

    def define(cron):
        if request.param == "set":
            broker.jobs.set_schedule("s", job, cron)
        else:
            broker.schedule(cron, name="s")(job)
        broker.jobs.scheduler.run_due()
        assert broker.jobs.get_schedule("s").next_run is not None

    yield define
    broker.stop()


@pytest.mark.parametrize(
    ("cron", "advice"),
    [
        ("*/90 * * * * *", 'every="90s"'),
        ("*/61 * * * *", 'every="61m"'),
        ("5/90 * * * *", 'every="90m"'),
        ("1,0-59/90 * * * *", 'every="90m"'),
        ("0 */48 * * *", 'every="48h"'),
        ("0 0 */45 * *", 'every="45d"'),
        ("0 0 1 */18 *", "at most 12"),
        ("0 0 * * mon/14", 'every="14d"'),
    ],
)
def test_step_that_exceeds_its_field_is_logged_once(define, caplog, cron, advice):
    define(cron)
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert cron in record.message
    assert advice in record.message


@pytest.mark.parametrize("cron", ["*/60 */60 */24 */31 */12 */7", "*/45 * * * *", "@daily"])
def test_other_steps_are_not_logged(define, caplog, cron):
    define(cron)
    assert caplog.records == []
