"""Install or run the test servers.

python -m tests.servers install NAME...    download and prepare servers
python -m tests.servers start NAME         run one and print its addresses, until Ctrl-C or SIGTERM
"""

import argparse
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial

from tests.servers import activemq, broker_j, java, mysql, pgbouncer, pgpool, postgres, pubsub, rabbitmq, shared
from tests.servers.packages import Unavailable

RABBITMQ = {f"rabbitmq-{version}": version for version in rabbitmq.VERSIONS}
INSTALLERS = {
    **{name: partial(rabbitmq.install, version) for name, version in RABBITMQ.items()},
    **{kind: partial(mysql.install, kind) for kind in mysql.KINDS},
    **{kind: partial(activemq.install, kind) for kind in activemq.KINDS},
    "broker-j": broker_j.install,
    "postgres": postgres.install,
    "pgbouncer": pgbouncer.install,
    "pgpool": pgpool.install,
}


@contextmanager
def serve(name):
    """Run a server and yield its addresses."""
    if name in RABBITMQ:
        with rabbitmq.running_server(RABBITMQ[name]) as server:
            yield [server.url, server.management_url]
    elif name in activemq.KINDS:
        with activemq.running_server(name) as server:
            yield [server.url, server.counts_url]
    elif name == "broker-j":
        with broker_j.running_server() as server:
            yield [server.url, server.management_url]
    elif name in mysql.KINDS:
        with mysql.running_server(name) as server:
            yield [server.url]
    elif name == "postgres":
        with postgres.server() as url:
            yield [url]
    else:
        with pubsub.running_emulator(java_options=java.QUICK_START) as address:
            yield [address]


def install(name):
    try:
        INSTALLERS[name]()
    except Unavailable as error:
        print(f"{name} is unavailable: {error}")  # tests/run looks for this text


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("install").add_argument("names", nargs="+", choices=INSTALLERS)
    for command in ("start", "keep"):
        commands.add_parser(command).add_argument(
            "name", choices=[*RABBITMQ, *activemq.KINDS, "broker-j", *mysql.KINDS, "postgres", "pubsub"]
        )
    arguments = parser.parse_args()
    if arguments.command == "install":
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(install, arguments.names))
    elif arguments.command == "keep":
        shared.keep(arguments.name, serve(arguments.name))
    else:
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        with suppress(KeyboardInterrupt), serve(arguments.name) as addresses:
            print(*addresses, sep="\n", flush=True)
            signal.pause()


if __name__ == "__main__":
    main()
