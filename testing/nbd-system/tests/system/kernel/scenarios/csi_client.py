"""Makes CSI calls for a shell script. It stays running, because programs start slowly in a guest.

An input line is `SOCKET SERVICE/CALL FIELDS`, and its output line `CODE REPLY`. Fields and replies
have the text format of Protocol Buffers.
"""

import sys

import csi_pb2
import grpc
from google.protobuf import text_format

# By default, the authority is the path of the socket. Kubernetes sends this one.
OPTIONS = [("grpc.default_authority", "localhost"), ("grpc.use_local_subchannel_pool", 1)]

for line in sys.stdin:
    socket, method, fields = line.split(" ", 2)
    name = method.partition("/")[2]
    request = text_format.Parse(fields, getattr(csi_pb2, f"{name}Request")())
    with grpc.insecure_channel(f"unix://{socket}", OPTIONS) as channel:
        try:
            data = channel.unary_unary(f"/csi.v1.{method}")(request.SerializeToString())
            reply = getattr(csi_pb2, f"{name}Response").FromString(data)
            print(0, text_format.MessageToString(reply, as_one_line=True), flush=True)
        except grpc.RpcError as error:
            print(error.code().value[0], error.details(), flush=True)
