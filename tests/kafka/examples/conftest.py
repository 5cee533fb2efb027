import json
import subprocess

import pytest


@pytest.fixture
def zue():
    """Runs an empty Zue for one test, and returns its address."""
    command = ["zue-server", "dev", "--nodes", "1", "--port", "0"]
    # In its own session, the server does not get the Ctrl-C that stops pytest.
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as server:
        try:
            line = server.stdout.readline()
            assert line, "zue-server did not start: see its standard error"
            yield json.loads(line)["address"]
        finally:
            server.terminate()
