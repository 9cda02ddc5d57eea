"""Another job's traffic, until it is killed: neighbour.py receive|send ADDRESS."""

import contextlib
import socket
import sys
import time

PORT, BURST_BYTES, PAUSE_SECONDS = 7171, 8 << 20, 0.3


def main(role: str, address: str) -> None:
    """`address` is the receiver's."""
    if role == "receive":
        with socket.create_server((address, PORT)) as listener, listener.accept()[0] as connection:
            while connection.recv(1 << 20):
                pass
        return
    while True:
        time.sleep(PAUSE_SECONDS)
        with contextlib.suppress(ConnectionError), socket.create_connection((address, PORT)) as connection:
            while True:
                connection.sendall(bytes(BURST_BYTES))
                time.sleep(PAUSE_SECONDS)


if __name__ == "__main__":
    main(*sys.argv[1:])
