"""The files of a sample Django project."""

FILES = {
    "manage.py": """
import os, sys
if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
    from django.core.management import execute_from_command_line
    execute_from_command_line(sys.argv)
""",
    "settings.py": """
SECRET_KEY, DEBUG, ROOT_URLCONF, WSGI_APPLICATION = "test", True, "urls", "wsgi.application"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
INSTALLED_APPS = ["shop", "embedq.contrib.django"]
EMBEDQ = {"PATH": "q.db", "DURABILITY": "normal"}
""",
    "urls.py": "urlpatterns = []",
    "wsgi.py": """
from django.core.wsgi import get_wsgi_application
from embedq.contrib.django import start
application = get_wsgi_application()
start()
""",
    "shop/__init__.py": "",
    "shop/models.py": "from django.db import models\nclass Order(models.Model): pass",
    "shop/queues.py": """
from asgiref.sync import sync_to_async
from django.db import connection
from embedq.contrib.django import broker
from shop.models import Order

VERSION = "old"
work, results = broker.queue("work", max_attempts=1), broker.queue("results")

def report(body):
    was_closed = connection.connection is None
    results.put([VERSION, Order.objects.count(), was_closed])

work.consumer(group="thread")(report)
work.consumer(group="process", pool="process")(report)

@broker.queue("async").consumer
async def report_async(body):
    await sync_to_async(report)(body)
""",
    "shop/tests.py": """
import asyncio
from django.core.management import call_command
from django.test import TestCase
from embedq.testing import Sandbox
from shop.queues import Order, broker, results, work

class Tests(TestCase):
    def test_handlers_share_the_transaction(self):
        sandbox = self.enterContext(Sandbox())
        Order.objects.create()
        work.put(1)
        call_command("runconsumers", burst=True)
        self.assertEqual(sandbox.bodies(results), [["old", 1, False]] * 2)

    def test_job_of_asyncio_run_shares_the_transaction(self):
        Order.objects.create()
        with Sandbox(eager=True):
            count = broker.job(lambda: Order.objects.count(), name="orders")
            self.assertEqual(asyncio.run(count.aenqueue()).status().result, 1)

    async def test_jobs_of_a_coroutine_share_the_transaction(self):
        await Order.objects.acreate()
        with Sandbox(eager=True):
            count = broker.job(lambda: Order.objects.count(), name="count")

            @broker.job(name="acount")
            async def acount():
                return await Order.objects.acount()

            for job in (count, acount):
                for handle in (job.enqueue(), await job.aenqueue()):
                    self.assertEqual(handle.status().result, 1, handle.status())
""",
}
