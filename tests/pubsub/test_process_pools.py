"""Handlers can use process pools. Each test needs a new process, because gRPC reads its settings once."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]

VARIABLE = "GRPC_ENABLE_FORK_SUPPORT"

PROGRAM = """
import multiprocessing, os, time
from concurrent.futures import ProcessPoolExecutor

import grpc  # importing it first must not matter
import trio

from actors import Subscription, open_runtime
from links.pubsub import EmbeddedPubSub, PubSubBroker

def count_threads():
    time.sleep(0.05)
    return len(os.listdir("/proc/self/task"))

def compute():
    with ProcessPoolExecutor(2, multiprocessing.get_context("fork")) as pool:
        return pool.submit(count_threads).result()

async def handle(delivery):
    print(await trio.to_thread.run_sync(compute), flush=True)

async def main():
    async with EmbeddedPubSub().serve() as address:
        broker = PubSubBroker("shop", emulator=address)
        source = broker.subscription("orders", create_with_topic="orders")
        async with open_runtime(Subscription(source, handle)) as runtime:
            for _ in range(10):
                await broker.publisher("orders").publish(b"x")
            while runtime.ledger("orders").acked < 10:
                await trio.sleep(0.02)

trio.run(main)
"""


def output_of(program, **variables):
    environment = {name: value for name, value in os.environ.items() if name != VARIABLE} | variables
    command = [sys.executable, "-c", program]
    return subprocess.check_output(command, env=environment, cwd=Path(__file__).parents[2], text=True, timeout=110)


def test_forked_workers_run_without_grpc_threads():
    assert output_of(PROGRAM).split() == ["1"] * 10


def test_an_explicit_fork_setting_is_kept():
    assert output_of(f"import os, links.pubsub; print(os.environ[{VARIABLE!r}])", **{VARIABLE: "1"}) == "1\n"
