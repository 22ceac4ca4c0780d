"""Runs steps for many claims at once. Arguments: DIRECTORY SECRETS COUNT STEP...

SECRETS has the fields with the keys, and is empty for claims without encryption.
"""

import sys
import time
from concurrent.futures import ThreadPoolExecutor

import csi_pb2
import grpc
from google.protobuf import text_format

NODE, SECRETS, COUNT = sys.argv[1], sys.argv[2], int(sys.argv[3])
CLASS = "parameters { key: 'encrypted' value: 'true' }" if SECRETS else ""
SUFFIX = "@luks" if SECRETS else ""
ACCESS = "{ mount { fs_type: 'ext4' } access_mode { mode: SINGLE_NODE_WRITER } }"
CHANNEL = grpc.insecure_channel(
    f"unix://{NODE}/csi.sock", [("grpc.default_authority", "localhost")]
)


def call(service: str, name: str, fields: str) -> None:
    request = text_format.Parse(fields, getattr(csi_pb2, f"{name}Request")())
    CHANNEL.unary_unary(f"/csi.v1.{service}/{name}")(request.SerializeToString())


def volume(name: str) -> str:
    return f"volume_id: 'kubernetes/{name}{SUFFIX}'"


def staged(name: str) -> str:
    return f"{volume(name)} staging_target_path: '{NODE}/{name}/globalmount'"


def stage(name: str) -> None:
    call("Node", "NodeStageVolume", f"{staged(name)} volume_capability {ACCESS} {SECRETS}")


def unstage(name: str) -> None:
    call("Node", "NodeUnstageVolume", staged(name))


def create(name: str) -> None:
    size = f"capacity_range {{ required_bytes: {16 << 20} }}"
    fields = f"name: '{name}' {size} volume_capabilities {ACCESS} {CLASS}"
    call("Controller", "CreateVolume", fields)
    stage(name)
    call("Controller", "CreateSnapshot", f"name: '{name}' source_{volume(name)}")


def delete(name: str) -> None:
    unstage(name)
    while True:
        try:
            call("Controller", "DeleteVolume", volume(name))
            break
        except grpc.RpcError as error:
            # The volume is in use until the session of its device has ended.
            if error.code() != grpc.StatusCode.FAILED_PRECONDITION:
                raise
            time.sleep(0.5)
    call("Controller", "DeleteSnapshot", f"snapshot_id: 'kubernetes/{name}@{name}'")


STEPS = {step.__name__: step for step in (create, stage, unstage, delete)}

with ThreadPoolExecutor(COUNT) as pool:
    for step in sys.argv[4:]:
        start = time.monotonic()
        list(pool.map(STEPS[step], [f"claim-{number}" for number in range(COUNT)]))
        seconds = time.monotonic() - start
        print(f"@@RESULT {step} {COUNT} claims: {seconds:.0f} s", flush=True)
