"""Stands in for the registrar: it tells the kubelet where the driver listens."""

import sys
from concurrent.futures import ThreadPoolExecutor

import grpc

flags = dict(word.split("=") for word in sys.argv[1:])
# The fields of the message PluginInfo, in order. Each length fits into one byte.
fields = ["CSIPlugin", "cinderblock.csi", flags["--kubelet-registration-path"], "1.0.0"]
info = b"".join(bytes([n << 3 | 2, len(it)]) + it.encode() for n, it in enumerate(fields, 1))
calls = {
    "GetInfo": grpc.unary_unary_rpc_method_handler(lambda *_: info),
    "NotifyRegistrationStatus": grpc.unary_unary_rpc_method_handler(lambda *_: b""),
}
service = grpc.method_handlers_generic_handler("pluginregistration.Registration", calls)
server = grpc.server(ThreadPoolExecutor(), [service])
server.add_insecure_port("unix:///registration/cinderblock.sock")
server.start()
server.wait_for_termination()
