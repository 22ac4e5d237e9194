"""Note in memory which tokens are used or refused. A task of the node stores that, so no request waits."""

import threading
from collections.abc import Callable

from scalable.domain.tokens import MAX_TOKEN_ID_LENGTH
from scalable.metadata.token_use import TokenKey, write_refusals, write_uses

STORE_SECONDS = 5.0
MAX_NOTED_TOKENS = 20_000


class NotedTokens:
    """A thread-safe, bounded set of the tokens that `write` has yet to store."""

    def __init__(self, write: Callable[[set[TokenKey]], set[TokenKey]]) -> None:
        self._write = write
        self._lock = threading.Lock()
        self._tokens: set[TokenKey] = set()

    def note(self, token_id: str, role: str) -> None:
        if not 0 < len(token_id) <= MAX_TOKEN_ID_LENGTH:  # The server has no record of such a token.
            return

        with self._lock:
            if len(self._tokens) < MAX_NOTED_TOKENS:
                self._tokens.add(TokenKey(token_id, role))

    def store(self) -> None:
        """Write the tokens. Keep those for the next call that the write skips, or all if it fails."""
        with self._lock:
            unwritten, self._tokens = self._tokens, set()
        if not unwritten:
            return

        try:
            unwritten = self._write(unwritten)
        finally:
            for token in unwritten:
                self.note(*token)


used = NotedTokens(write_uses)
refused = NotedTokens(write_refusals)
"""Correctly signed tokens that were presented after their expiry."""


def store() -> None:
    used.store()
    refused.store()
