"""A client with rate-limited jobs in every kind of pool. EMBEDQ_PATH is its only setting."""

from embedq import Broker

broker = Broker(role="client")


@broker.job(queue="threads", rate="1000/s", concurrency=3)
def in_thread(value: int) -> int:
    return value


@broker.job(queue="tasks", rate="1000/s")
async def in_task(value: int) -> int:
    return value


@broker.job(queue="processes", rate="1000/s", pool="process", concurrency=1)
def in_process(value: int) -> int:
    return value


@broker.job(queue="starting", rate="1000/s", pool="process", concurrency=1)
def in_new_process(value: int) -> int:
    return value


JOBS = [in_thread, in_task, in_process, in_new_process]
