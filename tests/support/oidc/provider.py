"""An independent OpenID Connect provider: the npm package oidc-provider."""

import json
from collections.abc import Mapping
from pathlib import Path

import httpx

from launch.node import install_node, install_packages
from launch.ports import free_port
from launch.processes.process import ProcessSpec
from launch.services import is_healthy, web_spec
from tests.support.processes import LiveNode, ProcessFactory, token

SOURCE = Path(__file__).parent
API = "https://topics.example"
SECRET = "a+client/secret=with%special characters"
LOGINS_PER_ADDRESS = 8
Account = Mapping[str, object]


class Issuer:
    """A provider. Each account is both a person and a service with these claims."""

    def __init__(
        self,
        processes: ProcessFactory,
        directory: Path,
        accounts: Mapping[str, Account],
        *,
        token_seconds: int = 600,
    ) -> None:
        self._processes, self._file, self._node_port = processes, directory / "provider.json", free_port()
        # For a browser, this is another site than the node's 127.0.0.1.
        self.issuer = f"http://localhost:{free_port()}"
        self._accounts = dict(accounts)
        self._token_seconds = token_seconds
        self._save()
        self.start()

    def start(self) -> None:
        """Start the provider with a new signing key."""
        node = install_node()
        spec = ProcessSpec(
            name="provider",
            argv=[str(node / "bin/node"), str(SOURCE / "provider.js"), str(self._file)],
            directory=install_packages("oidc-provider", SOURCE),
            ready=lambda: is_healthy(f"{self.issuer}/key-downloads", None),
        )
        self._process = self._processes.run(spec)

    def stop(self) -> None:
        self._process.stop()

    def set_account(self, name: str, **claims: object) -> None:
        self._accounts[name] = claims
        self._save()

    def token(self, account: str, *, audience: str = API) -> str:
        """Get an access token with the client credentials grant."""
        form = {"grant_type": "client_credentials", "client_id": account, "client_secret": SECRET}
        response = httpx.post(f"{self.issuer}/token", data=form | {"resource": audience}, timeout=60)
        return str(response.raise_for_status().json()["access_token"])

    def count_key_downloads(self) -> int:
        return int(httpx.get(f"{self.issuer}/key-downloads", timeout=60).text)

    def _save(self) -> None:
        common = {"client_secret": SECRET, "token_endpoint_auth_method": "client_secret_post"}
        console = {
            "client_id": "console",
            "redirect_uris": [f"http://127.0.0.1:{self._node_port}/oidc/callback"],
        }
        service = {"grant_types": ["client_credentials"], "redirect_uris": [], "response_types": []}
        clients = [common | console, *({"client_id": name, **common, **service} for name in self._accounts)]
        settings = {"issuer": self.issuer, "tokenSeconds": self._token_seconds}
        self._file.write_text(json.dumps({**settings, "clients": clients, "accounts": self._accounts}))


class IdentityProvider(Issuer):
    """A provider and a node that trusts it."""

    def __init__(
        self,
        processes: ProcessFactory,
        environment: Mapping[str, str],
        directory: Path,
        accounts: Mapping[str, Account],
    ) -> None:
        super().__init__(processes, directory, accounts)
        self.node = self._start_node(environment)

    def _start_node(self, environment: Mapping[str, str]) -> LiveNode:
        trust = {
            "SCALABLE_OIDC_ISSUER": self.issuer,
            "SCALABLE_OIDC_CLIENT_ID": "console",
            "SCALABLE_OIDC_CLIENT_SECRET": SECRET,
            "SCALABLE_OIDC_AUDIENCE": API,
            "SCALABLE_LOGIN_ATTEMPTS_PER_ADDRESS": str(LOGINS_PER_ADDRESS),
        }
        process = self._processes.run(web_spec(port=self._node_port, environment={**environment, **trust}))
        return LiveNode(f"http://127.0.0.1:{self._node_port}", process, token("admin"), token("system"))
