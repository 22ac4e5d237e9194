"""SeaweedFS as an S3-compatible store. Running this module downloads it and Spark's S3 libraries."""

import json
import os
import secrets
from dataclasses import dataclass
from pathlib import Path

from pyarrow import fs

from launch.java import java_environment
from launch.ports import HOST, PortReservations
from launch.processes.process import ManagedProcess, ProcessSpec
from launch.programs import install
from launch.services import is_healthy
from scalable.locations import STORAGE_SETTING
from spark.s3 import find_libraries
from tools.sandbox import ProcessFactory

BUCKET = "bucket"
STORAGE = f"s3://{BUCKET}/spark"


@dataclass(frozen=True)
class Store:
    environment: dict[str, str]
    gateway: ManagedProcess
    """Serves the S3 API."""


def install_weed() -> str:
    return str(install("seaweedfs", "seaweedfs==4.18") / "bin" / "weed")


def start_store(processes: ProcessFactory, ports: PortReservations, directory: Path) -> Store:
    """Start a store that requires credentials, and create its bucket."""
    weed, key, secret = install_weed(), secrets.token_hex(10), secrets.token_hex(20)
    identity = {
        "name": "spark",
        "credentials": [{"accessKey": key, "secretKey": secret}],
        "actions": ["Admin"],
    }
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    port = {
        f"{part}.{kind}": ports.reserve_free(0)
        for part in ("master", "volume", "filer")
        for kind in ("port", "port.grpc")
    }
    filer, s3_port = f"{HOST}:{port['filer.port']}", ports.reserve_free(0)
    endpoint = f"http://{HOST}:{s3_port}"

    def run(ready_url: str, *arguments: str) -> ManagedProcess:
        argv = (weed, "-logtostderr", *arguments, f"-ip.bind={HOST}")
        return processes.run(
            ProcessSpec(
                name="seaweedfs",
                argv=argv,
                directory=directory,
                ready=lambda: is_healthy(ready_url),
                stop_timeout_seconds=0,
            )
        )

    run(
        f"http://{filer}/healthz",
        *("server", "-dir=.", f"-ip={HOST}", "-filer", "-filer.localSocket=filer.sock"),
        *("-master.peers=none", "-master.telemetry=false", "-master.volumeSizeLimitMB=64"),
        *("-volume.max=32", "-volume.minFreeSpace=10MiB"),
        *(f"-{name}={number}" for name, number in port.items()),
    )
    gateway = run(
        f"{endpoint}/healthz",
        *("s3", "-config=s3.json", f"-filer={filer}.{port['filer.port.grpc']}", "-localSocket=s3.sock"),
        *(f"-port={s3_port}", f"-port.grpc={ports.reserve_free(0)}", "-port.iceberg=0"),
    )
    fs.S3FileSystem(
        access_key=key,
        secret_key=secret,
        endpoint_override=endpoint,
        region="us-east-1",
        allow_bucket_creation=True,
    ).create_dir(BUCKET)
    environment = {
        STORAGE_SETTING: STORAGE,
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ACCESS_KEY_ID": key,
        "AWS_SECRET_ACCESS_KEY": secret,
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    return Store(environment, gateway)


if __name__ == "__main__":
    os.environ.update(java_environment())
    install_weed()
    find_libraries()
