"""The admin site's routes."""

from scalable.admin import access, topics  # noqa: F401 (importing them registers their pages)
from scalable.admin.site import site

routes = site.urls
