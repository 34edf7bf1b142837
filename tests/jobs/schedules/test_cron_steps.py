"""A cron step that exceeds its field is refused, unless the schedule is already stored."""

import pytest
from msgspec.structs import replace

from embedq import Broker, InvalidOption
from embedq.broker.jobs.bounds import UNBOUNDED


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
def test_step_that_exceeds_its_field_is_refused(define, cron, advice):
    with pytest.raises(InvalidOption) as raised:
        define(cron)
    assert cron in raised.value.message
    assert advice in raised.value.hint


@pytest.mark.parametrize("cron", ["*/60 */60 */24 */31 */12 */7", "*/45 * * * *", "@daily"])
def test_other_steps_are_accepted(define, cron):
    define(cron)


def test_stored_schedule_with_such_a_step_still_runs(idle, clock):
    idle.jobs.set_schedule("s", idle.job(lambda: None, name="report"), "@hourly")
    admin = idle.backend.admin
    definition = replace(admin.schedule_get("s").definition, expression="*/90 * * * *")
    admin.schedule_set("s", definition, UNBOUNDED)
    clock.jump(3600)
    assert idle.jobs.scheduler.run_due() == 1
