"""The console's routes."""

from django.urls import path

from webui import icons, pages, views
from webui.login import LoginView, LogoutView

TOPIC = "topics/<str:tenant>/<str:namespace>/<str:topic>"

app_name = "webui"
urlpatterns = [
    path("", views.home, name="home"),
    path("login", views.console_csp(LoginView.as_view()), name="login"),
    path("logout", LogoutView.as_view(), name="logout"),
    path("favicon.ico", views.favicon, name="favicon"),
    path("icons/<slug:fingerprint>.css", icons.stylesheet, name="icons"),
    path("namespaces/<str:tenant>/<str:namespace>", views.page_view(pages.NAMESPACE), name="namespace"),
    # The name is in the query, because it can contain slashes.
    path("application", views.page_view(pages.APPLICATION), name="application"),
    *(
        path(page.slug, views.page_view(page), name=page.slug)
        for group in pages.SIDEBAR.values()
        for page in group
    ),
    *(
        path(
            TOPIC if tab.slug == "overview" else f"{TOPIC}/{tab.slug}",
            views.page_view(tab, directory="topic"),
            name=f"topic-{tab.slug}",
        )
        for tab in pages.TOPIC_TABS
    ),
]
