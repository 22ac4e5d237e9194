"""The console's pages. Routes, navigation and search results are derived from these lists."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Page:
    """A page with a template and an ES module, both named after `slug`."""

    slug: str
    title: str
    icon: str = ""
    has_time_range: bool = False
    needs_topics: bool = True
    """False if the page also works with SCALABLE_TOPICS_ENABLED=false."""
    needs_storage: bool = False
    """True for a tab that the topics of an attached Pulsar cluster do not have."""


@dataclass(frozen=True, slots=True)
class Move:
    """A page of an earlier release that is now part of another. Bookmarks and old notifications lead here."""

    old_slug: str
    new_slug: str
    view: str | None = None
    """The `view` parameter that selects that part of the new page."""


SIDEBAR = {
    "": (
        Page("overview", "Overview", "layout-dashboard", has_time_range=True),
        Page("problems", "Problems", "triangle-alert", has_time_range=True, needs_topics=False),
        Page("topics", "Topics", "layers"),
        Page("subscriptions", "Subscriptions", "users"),
        Page("transactions", "Transactions", "git-commit-horizontal"),
    ),
    "Scaling": (
        Page("autoscaler", "Autoscaler", "gauge", has_time_range=True),
        Page("reports", "Capacity and usage", "chart-column"),
        Page("operations", "Operations", "split"),
        Page("schedules", "Schedules and jobs", "calendar-clock", needs_topics=False),
    ),
    "Administration": (
        Page("cluster", "Cluster", "server", needs_topics=False),
        Page("notifications", "Notifications", "bell", needs_topics=False),
        Page("replication", "Replication", "globe"),
        Page("pulsar", "Pulsar clusters", "plug"),
        Page("migrations", "Migrations", "import"),
        Page("tenants", "Tenants", "folder-tree", needs_topics=False),
        Page("access", "Access", "key-round", needs_topics=False),
        Page("audit", "Audit log", "scroll-text", needs_topics=False),
    ),
    "Develop": (
        Page("docs", "REST API", "braces", needs_topics=False),
        Page("watch", "Topology watch", "radio"),
    ),
}
NAMESPACE = Page("namespace", "Namespace settings")
TOPIC_TABS = (
    Page("overview", "Overview", has_time_range=True),
    Page("messages", "Messages", needs_storage=True),
    Page("trace", "Trace", needs_storage=True),
    Page("subscriptions", "Subscriptions", has_time_range=True),
    Page("autoscaling", "Autoscaling", has_time_range=True),
    Page("activity", "Activity"),
    Page("connect", "Connect", needs_storage=True),
    Page("settings", "Settings"),
)
MOVED_PAGES: tuple[Move, ...] = ()

MOVED_TABS: tuple[Move, ...] = (
    Move("topology", "overview"),
    Move("segments", "overview", view="table"),
)
