"""A cache that the product adds is reset between tests, without an entry in any list."""

import sys
import threading
from types import ModuleType
from typing import Any

import pytest

from tests.support.process_state import ProcessSnapshot

NEW_MODULE = """
from collections import Counter
from contextvars import ContextVar
from functools import cache

from cachetools import TTLCache

class Throttle:
    __slots__ = ("failures", "is_blocked", "thread")
    instances = []

    def __init__(self):
        self.failures = {"by_role": TTLCache(10, 60)}
        self.is_blocked = False

@cache
def find_roles():
    return set()

throttle = Throttle()
outcomes = Counter(committed=0)
actor = ContextVar("actor", default="nobody")
"""


@pytest.fixture
def module(monkeypatch: pytest.MonkeyPatch) -> Any:
    created = ModuleType("scalable.services.new_feature")
    exec(NEW_MODULE, vars(created))
    monkeypatch.setitem(sys.modules, created.__name__, created)
    return created


def test_state_of_a_new_module_is_restored(module: Any) -> None:
    snapshot = ProcessSnapshot()
    module.throttle.failures["by_role"]["ada"] = 3
    module.throttle.is_blocked = True
    module.Throttle.instances.append(module.throttle)
    module.find_roles().add("ada")
    module.outcomes.update(["committed", "aborted"])
    module.actor.set("ada")

    snapshot.restore()

    assert not module.throttle.failures["by_role"]
    assert not module.throttle.is_blocked
    assert not module.Throttle.instances
    assert not module.find_roles()
    assert dict(module.outcomes) == {"committed": 0}
    assert module.actor.get() == "nobody"


def test_variable_is_restored_only_after_its_thread_has_ended(module: Any) -> None:
    snapshot = ProcessSnapshot()
    stopping = threading.Event()
    thread = module.throttle.thread = threading.Thread(target=stopping.wait, daemon=True)
    thread.start()

    snapshot.restore()
    assert module.throttle.thread is thread

    stopping.set()
    thread.join()
    snapshot.restore()
    assert not hasattr(module.throttle, "thread")
