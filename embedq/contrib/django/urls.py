"""The dashboard for staff users: `path("queues/", include("embedq.contrib.django.urls"))`."""

from embedq.contrib.django.dashboard import dashboard_urls

urlpatterns, app_name = dashboard_urls()
