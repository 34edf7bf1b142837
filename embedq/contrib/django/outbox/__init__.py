"""Transactional enqueueing for Django. Add "embedq.contrib.django.outbox" to INSTALLED_APPS.

This is a separate application, so that other projects get neither its migration nor its behaviour.
"""
