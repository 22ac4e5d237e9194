"""Choose the proxy for a node. httpx and websockets would each read the variables by their own rules."""

import ipaddress
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

DEFAULT_PORTS = {"http": 80, "https": 443}


def find_proxy(node_url: str) -> str | None:
    """Return the URL of the proxy for a node's requests and sockets, or None to connect directly."""
    if is_loopback(node_url):
        return None

    node = urlsplit(node_url)
    proxies = getproxies()
    proxy = proxies.get(node.scheme) or proxies.get("all")
    if not proxy or proxy_bypass(f"{node.hostname}:{node.port or DEFAULT_PORTS[node.scheme]}"):
        return None

    return proxy if "://" in proxy else f"http://{proxy}"


def is_loopback(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
