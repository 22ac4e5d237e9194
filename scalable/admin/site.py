"""The Django admin site, restricted to superusers."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NoReturn

from django.conf import settings
from django.contrib.auth.views import redirect_to_login
from django.core.exceptions import BadRequest, PermissionDenied
from django.db import DataError
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseBase
from django.urls import reverse
from django.utils.csp import CSP
from django.views.decorators.csp import csp_override

from scalable.domain.access import user_role
from scalable.domain.errors import Forbidden, ReadOnly
from scalable.services import audit

if TYPE_CHECKING:  # Unfold has no types.
    from django.contrib.admin import AdminSite
else:
    from unfold.sites import UnfoldAdminSite as AdminSite

SAFE_METHODS = frozenset({"GET", "HEAD"})
THEME_CSP: dict[str, list[str]] = {
    "script-src": [CSP.SELF, CSP.UNSAFE_EVAL],
    "style-src": [CSP.SELF, CSP.UNSAFE_INLINE],
}
"""Unfold evaluates Alpine.js expressions and uses inline styles. Inline scripts stay forbidden."""


def get_actor(request: HttpRequest) -> str:
    """Return the user's role, as recorded in the audit log."""
    return user_role(request.user.get_username())


@contextmanager
def _audit_denials(request: HttpRequest) -> Iterator[None]:
    """Record a denied change in the audit log."""
    try:
        yield
    except PermissionDenied:
        _record_denied(request, (ReadOnly if settings.SCALABLE_READ_ONLY else Forbidden).code)
        raise


def _record_denied(request: HttpRequest, outcome: str) -> None:
    if request.method not in SAFE_METHODS:
        match = request.resolver_match
        audit.record_denied(
            action=f"{request.method} {match.view_name if match else ''}",
            target=request.path_info,
            outcome=outcome,
            actor=get_actor(request),
        )


@contextmanager
def _reject_unstorable_values() -> Iterator[None]:
    """Respond with 400 when PostgreSQL rejects a value that Django did not validate."""
    try:
        yield
    except DataError as error:
        raise BadRequest("The request contains a value that cannot be stored.") from error


class SuperuserSite(AdminSite):
    """Admits only superusers, and rejects all changes in read-only mode."""

    index_title = "Administration"

    def has_permission(self, request: HttpRequest) -> bool:
        return bool(request.user.is_active and request.user.is_superuser)

    def login(self, request: HttpRequest, extra_context: Any = None) -> HttpResponse:
        """Redirect to the console's login page, which is throttled."""
        return redirect_to_login(reverse("admin:index"))

    def admin_view(self, view: Any, cacheable: bool = False) -> Any:
        """Add the access checks and auditing to an admin view."""
        guarded_view = csp_override(settings.SECURE_CSP | THEME_CSP)(super().admin_view(view, cacheable))

        def wrapper(request: HttpRequest, *arguments: Any, **path: Any) -> HttpResponseBase:
            if not request.user.is_authenticated:
                return redirect_to_login(request.get_full_path())

            with _audit_denials(request), _reject_unstorable_values():
                self._check(request)
                response: HttpResponseBase = guarded_view(request, *arguments, **path)
            return response

        return wrapper

    def password_change(self, request: HttpRequest, extra_context: Any = None) -> NoReturn:
        raise PermissionDenied("Change your password in the console, with the lock button beside your name.")

    def autocomplete_view(self, request: HttpRequest) -> HttpResponse:
        """Disable autocomplete. No form uses it, and Django crashes on some field names."""
        raise Http404

    def _check(self, request: HttpRequest) -> None:
        if not self.has_permission(request):
            raise PermissionDenied
        if settings.SCALABLE_READ_ONLY and request.method not in SAFE_METHODS:
            raise PermissionDenied


site = SuperuserSite()
