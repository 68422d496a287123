"""A gRPC server and a client with one method that streams in both directions.

Each runs as a program, because gRPC's threads do not survive the forks of other tests.

    grpc_echo.py                 print a port, and serve without TLS until stdin ends
    grpc_echo.py PORT NAME CA    send each line of stdin, and print each reply

A reply is the message and the address that it came from. An empty line ends a call, whose status
the client prints. The next line starts another call.
"""

import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from typing import Any

import grpc


def _echo(messages: Iterator[bytes], context: Any) -> Iterator[bytes]:
    for message in messages:
        yield b"%s %s" % (message, context.peer().encode())
    context.set_code(grpc.StatusCode.OUT_OF_RANGE)  # arrives only if the trailers do


def serve() -> None:
    methods = {"Echo": grpc.stream_stream_rpc_method_handler(_echo)}
    handlers = [grpc.method_handlers_generic_handler("test", methods)]
    server = grpc.server(ThreadPoolExecutor(2), handlers)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    print(port, flush=True)
    sys.stdin.read()


def call(port: str, name: str, authority: str) -> None:
    options = [("grpc.ssl_target_name_override", name), ("grpc.enable_http_proxy", 0)]
    trust = grpc.ssl_channel_credentials(authority.encode())
    echo = grpc.secure_channel(f"ipv4:127.0.0.1:{port}", trust, options).stream_stream("/test/Echo")
    while first := sys.stdin.buffer.readline().strip():
        try:
            for reply in echo(
                chain([first], iter(lambda: sys.stdin.buffer.readline().strip(), b""))
            ):
                print(reply.decode(), flush=True)
        except grpc.RpcError as error:
            print(error.details(), file=sys.stderr)
            print(error.code().name, flush=True)


if __name__ == "__main__":
    call(*sys.argv[1:]) if sys.argv[1:] else serve()
