"""Put messages and enqueue jobs in a transaction of the application's database."""


def commit(database, queue, *bodies, **options):
    with database.transaction() as connection:
        return queue.put_many(bodies, transaction=connection, **options)


def enqueue(database, job, *args, **options):
    with database.transaction() as connection:
        return job.using(transaction=connection, **options).enqueue(*args)
