"""Transfer of a snapshot's blocks from another host: their division into pieces, and the TCP transport."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import wait
from typing import NamedTuple, TypeAlias

import xxhash

from monarch_titan.runtime import tasks
from monarch_titan.snapshots.connection import MessageConnection
from monarch_titan.snapshots.memory_file import WriterMemory, round_up
from monarch_titan.snapshots.store import steps

CONNECTIONS = 8
PIECE_BYTES = 2**24
"""Size of one request over TCP. After a checksum error, only this much is sent again."""
TRIES = 3
"""Attempts to fetch a piece with a correct checksum."""


class ByteMove(NamedTuple):
    """Bytes that go from an offset in the writer's file to an offset in the reader's."""

    source: int
    target: int
    size: int


Piece: TypeAlias = list[ByteMove]


def pieces(moves: Iterable[ByteMove], piece_bytes: int) -> list[Piece]:
    """Join the blocks that are neighbours in both files, and group them into pieces of ``piece_bytes``."""
    joined: list[ByteMove] = []
    for move in sorted(moves):
        last = joined[-1] if joined else None
        if last and move.source - last.source == move.target - last.target == round_up(last.size):
            joined[-1] = ByteMove(last.source, last.target, round_up(last.size) + move.size)
        else:
            joined.append(move)
    result: list[Piece] = []
    room = 0
    for source, target, size in joined:
        done = 0
        while done < size:
            if not room:
                result.append([])
                room = piece_bytes
            chunk_size = min(size - done, room)
            result[-1].append(ByteMove(source + done, target + done, chunk_size))
            done = done + chunk_size
            room = room - chunk_size
    return result


def in_parallel(
    work: list[Piece],
    lanes: int,
    connect: Callable[[], MessageConnection],
    fetch: Callable[[MessageConnection, Piece], None],
) -> None:
    """Fetch pieces over several connections. The first error stops all of them, and is raised once they have ended."""
    rest: Iterator[Piece] = iter(work)
    failed = threading.Event()

    def lane() -> None:
        try:
            with connect() as connection:
                while not failed.is_set() and (piece := next(rest, None)):
                    fetch(connection, piece)
        except BaseException:
            failed.set()
            raise

    running = [tasks.start(lane, "healing") for _ in range(min(lanes, len(work)))]
    wait(running)
    for each in running:
        each.result()


def over_tcp(moves: Iterable[ByteMove], memory: WriterMemory, connect: Callable[[], MessageConnection]) -> None:
    """Fetch blocks from a store. ``connect`` starts a reading of the snapshot. Raises OSError."""

    def fetch(connection: MessageConnection, piece: Piece) -> None:
        for _ in range(TRIES):
            connection.send(ranges=[(move.source, move.size) for move in piece])
            checksum = xxhash.xxh3_64()
            for block in steps([(move.target, move.size) for move in piece]):
                connection.fill(target := memory.view(block))
                checksum.update(target)
            if connection.receive()["checksum"] == checksum.intdigest():
                return
        raise OSError(f"the snapshot was corrupted in transit {TRIES} times in a row")

    in_parallel(pieces(moves, PIECE_BYTES), CONNECTIONS, connect, fetch)
