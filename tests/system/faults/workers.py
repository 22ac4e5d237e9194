"""Start Celery workers that inject faults."""

from dataclasses import dataclass

from launch.processes.process import ManagedProcess, ProcessSpec
from launch.services import worker_spec
from tests.support.processes import ProcessFactory


@dataclass(frozen=True)
class Workers:
    """Starts workers that load `tests.system.faults.worker`."""

    processes: ProcessFactory
    environment: dict[str, str]

    def prefork(self, *, children: int, **environment: str) -> ManagedProcess:
        """Start a prefork worker, so that a fault affects only one operation."""
        return self._start("prefork", children, environment)

    def threads(self, **environment: str) -> ManagedProcess:
        """Start a threaded worker, as in production. A fault affects the whole worker."""
        return self._start("threads", 2, environment)

    def _start(self, pool: str, concurrency: int, environment: dict[str, str]) -> ManagedProcess:
        name = f"faulty-{len(self.processes.processes)}"
        spec = worker_spec(
            environment={**self.environment, **environment}, name=name, concurrency=concurrency
        )
        argv = (*spec.argv, "--", "--include", "tests.system.faults.worker", "--pool", pool)
        return self.processes.run(
            ProcessSpec(name=name, argv=argv, environment=spec.environment, ready=spec.ready)
        )
