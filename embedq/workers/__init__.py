"""Run consumers on threads, on an asyncio event loop or in worker processes.

`consumer.options` declares the options of a consumer, `consumer.spec_factory` builds its spec,
`manager` starts a pool for it, and `calling.runner` calls its handler.

Modules by subject:

- Declaring a consumer: `consumer`, `hooks`.
- Start and stop: `manager`, `shutdown`, `signal_handlers`, `services`, `supervision`.
- The path of a message, in order: `pools`, `claiming`, `calling`, `outcomes`, `reporting`.
- Inside a worker process: `child`.
- Django and Sentry: `integrations`.
- Watching files: `watching`.
"""

from embedq.telemetry.log_records import install_record_defaults as _install_record_defaults

_install_record_defaults()
