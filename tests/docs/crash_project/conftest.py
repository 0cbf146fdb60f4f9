import os

pytest_plugins = ["links.testing.pytest_plugin"]

os.environ["WEBHOOK_URL"] = "http://127.0.0.1/hook"  # The tests' client sends nothing.
