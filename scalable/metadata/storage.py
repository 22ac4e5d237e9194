"""Queries for the storage backends that topics and namespaces select. An empty string inherits."""

from scalable.models import Namespace, Topic


def read_topic(incarnation: int) -> str:
    return Topic.objects.filter(pk=incarnation).values_list("storage_backend", flat=True).first() or ""


def read_namespace(namespace_id: int) -> str:
    return Namespace.objects.filter(pk=namespace_id).values_list("storage_backend", flat=True).first() or ""


def write_topic(incarnation: int, backend: str) -> None:
    Topic.objects.filter(pk=incarnation).update(storage_backend=backend)


def write_namespace(namespace_id: int, backend: str) -> None:
    Namespace.objects.filter(pk=namespace_id).update(storage_backend=backend)


def is_selected(backend: str) -> bool:
    return any(model.objects.filter(storage_backend=backend).exists() for model in (Namespace, Topic))
