"""Find the SDK's tasks, which `asyncio.all_tasks` does not list."""

import asyncio

from scalable.client import cancellation


def list_tasks():
    """Return the other unfinished tasks of the running loop, including the hidden ones."""
    loop = asyncio.get_running_loop()
    hidden = {task for task in cancellation._spawned if task.get_loop() is loop and not task.done()}
    return (asyncio.all_tasks() | hidden) - {asyncio.current_task()}
