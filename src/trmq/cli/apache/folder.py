"""`trmq scripts`: writes a folder in the layout of Apache's distribution."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

from trmq.errors import ConfigError

NAMES = ("mqnamesrv", "mqbroker", "mqproxy", "mqcontroller", "mqadmin")
START = "#!/bin/sh\n# Written by `trmq scripts`.\n"
SCRIPT = """\
bin=$(dirname "$(readlink -f "$0")")
export ROCKETMQ_HOME="${{ROCKETMQ_HOME:-$(dirname "$bin")}}"
if [ -f "$bin/setenv.sh" ]; then . "$bin/setenv.sh"; fi
exec {python} -P -m trmq.cli.apache {name} "$@"
"""
WITHOUT_JAVA = """\
# Set-ups edit this file to size the JVM, so it must exist.
echo "trmq: $0 runs a Java class, and this is trmq: use Apache's distribution, or 'trmq produce' and 'trmq consume'" >&2
exit 1
"""
FILES = {
    "broker.conf": "".join(
        f"{key} = {value}\n"  # set-ups edit these lines with sed
        for key, value in {
            "brokerClusterName": "DefaultCluster",
            "brokerName": "broker-a",
            "brokerId": 0,
            "brokerRole": "ASYNC_MASTER",
            "flushDiskType": "SYNC_FLUSH",
            "fileReservedTime": 48,
            "deleteWhen": "04",
        }.items()
    ),
    "tools.yml": "# mqadmin signs with the user of two lines here, `accessKey: NAME` and `secretKey: PASSWORD`.\n",
    "rmq-proxy.json": '{\n  "rocketMQClusterName": "DefaultCluster"\n}\n',
}


def scripts(folder: Path, /) -> None:
    """Write mqnamesrv, mqbroker, mqproxy, mqcontroller and mqadmin into FOLDER/bin. They accept Apache's options, and run this trmq.

    Parameters
    ----------
    folder
        The directory to use as ROCKETMQ_HOME. Existing files in FOLDER/conf are kept.
    """
    python = shlex.quote(sys.executable)
    programs = folder / "bin"
    conf = folder / "conf"
    texts = {programs / name: SCRIPT.format(python=python, name=name) for name in NAMES}
    texts |= {programs / name: WITHOUT_JAVA for name in ("runserver.sh", "runbroker.sh", "tools.sh")}
    for path in texts:
        if path.exists() and not path.read_bytes().startswith(START.encode()):
            raise ConfigError(f"{path} was not written by trmq, so this command has written nothing: give a new directory")
    programs.mkdir(parents=True, exist_ok=True)
    conf.mkdir(exist_ok=True)
    for path, text in texts.items():
        path.write_bytes((START + text).encode())
        path.chmod(0o755)
    for name, text in FILES.items():
        if not (conf / name).exists():
            (conf / name).write_bytes(text.encode())
    print(f"The scripts are in {programs}. The servers that they start listen on all addresses and need no users, as Apache's servers do.")
