"""httpx's shortcuts for plain HTTP. The originals load all CA certificates, which takes 40 ms per call."""

import ssl
from functools import partial

import httpx

_TRUST_NOBODY = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

request = partial(httpx.request, verify=_TRUST_NOBODY)
get = partial(httpx.get, verify=_TRUST_NOBODY)
