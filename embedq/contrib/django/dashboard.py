"""The dashboard as a Django view, behind the staff login."""

from collections.abc import Callable, Iterable
from typing import Any

from django.contrib.auth.views import redirect_to_login
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, transaction
from django.http import HttpRequest, HttpResponse, HttpResponseBase
from django.urls import NoReverseMatch, get_script_prefix, re_path, reverse
from django.utils.encoding import escape_uri_path
from django.views.decorators.csrf import csrf_exempt

from embedq.contrib.django.conf import get_broker
from embedq.web import require_extra


def staff_only(request: HttpRequest) -> bool | HttpResponseBase:
    """Allow active staff users, and redirect anonymous users to the login page."""
    if not hasattr(request, "user"):
        raise ImproperlyConfigured(
            "the embedq dashboard needs request.user; add "
            "django.contrib.auth.middleware.AuthenticationMiddleware to MIDDLEWARE"
        )
    if request.user.is_authenticated:
        return bool(request.user.is_active and getattr(request.user, "is_staff", False))
    try:
        login_url = reverse("admin:login")
    except NoReverseMatch:
        login_url = None  # the LOGIN_URL setting
    target = request.get_full_path()
    if request.method == "POST":  # the browser returns with a GET request
        target = escape_uri_path(f"{_prefix(request)}/")
    return redirect_to_login(target, login_url)


def dashboard_urls(
    *,
    auth: Callable[[HttpRequest], object] = staff_only,
    token: str | None = None,
    read_only: bool = False,
    api_token: str | Iterable[str] | None = None,
    api_jobs: Iterable[str] = (),
) -> tuple[list[Any], str]:
    """Return the dashboard's URL patterns and namespace, to pass to `include()`.

    Args:
        auth: A function that takes Django's request. It returns True to allow the request, or a
            response to send instead; any other value denies it. The default allows staff users.
        token: A secret that is accepted instead of the login, for example from Prometheus.
        read_only: Disable all actions.
        api_token: Enables the JSON API for jobs, as in `embedq.web.app`. It ignores `auth`.
        api_jobs: The names of the jobs that the API may access, such as "shop.*".

    Raises:
        InvalidOption: An argument is invalid.
        MissingExtra: The `web` extra is not installed.
    """
    require_extra()
    from embedq.web import blocking, login  # noqa: PLC0415 - they need the extra

    login.check_auth(auth, "lambda request: request.user.is_superuser")
    # `get_host` checks the host name against ALLOWED_HOSTS.
    mounted = login.LoginDashboard(
        get_broker(), token, ["*"], api_token, api_jobs, read_only=read_only
    )

    def view(request: HttpRequest, path: str = "", **_: object) -> HttpResponseBase:
        converted = blocking.HttpRequest(
            method=request.method,
            scheme=request.scheme,
            prefix=_prefix(request),
            path=f"/{path}",
            query=request.META.get("QUERY_STRING", "").encode("latin-1", "replace"),
            headers={**request.headers, "Host": request.get_host()},
            read=lambda size: blocking.read_fully(request.read, size),
            extra={"wsgi_environ": request.META},
        )
        result = mounted.respond(converted, lambda: auth(request), HttpResponseBase)
        if not isinstance(result, blocking.HttpResponse):
            return result
        response = HttpResponse(result.body, status=result.status)
        for name, value in result.headers:
            if name == "set-cookie":
                response.cookies.load(value)
            else:
                response[name] = value
        return response

    # The dashboard has its own CSRF check, and accepts a token without LoginRequiredMiddleware.
    exempt = csrf_exempt(view)
    exempt.login_required = False
    for alias in connections:  # With ATOMIC_REQUESTS, a wait could hold a lock that its job needs.
        transaction.non_atomic_requests(using=alias)(exempt)
    patterns = [
        re_path(r"^$", exempt, name="dashboard"),
        re_path(r"^(?P<path>.+)$", exempt, name="dashboard"),
    ]
    return patterns, "embedq"


def _prefix(request: HttpRequest) -> str:
    path = request.resolver_match.kwargs.get("path", "")
    full = f"{get_script_prefix().rstrip('/')}{request.path_info}"
    return full.removesuffix(path).rstrip("/")
