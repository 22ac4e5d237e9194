"""Log in and out."""

from typing import Any

from django.contrib.auth import authenticate, login, views
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect


class LoginView(views.LoginView):
    """Accepts a password, or the token that the page's script takes from a login link."""

    template_name = "webui/login.html"

    def post(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        if "link_token" not in request.POST:
            return super().post(request, *args, **kwargs)

        if user := authenticate(request, link_token=request.POST["link_token"]):
            login(request, user)
        if request.user.is_authenticated:
            return redirect(self.get_success_url())
        return self.render_to_response({"invalid_link": True})


class LogoutView(views.LogoutView):
    def post(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        response = super().post(request, *args, **kwargs)
        # Another tab may have loaded a page ahead.
        response["Clear-Site-Data"] = '"prefetchCache", "prerenderCache"'
        return response
