"""`trmq cluster renew`: new certificates in the machines' folders."""

from __future__ import annotations

from pathlib import Path
from zlib import crc32

from trmq.cluster_ops.new_cluster.folders import AUTHORITY, CA_CERTIFICATE, CA_KEY, CERTIFICATE, CONF, KEY, write_file
from trmq.config.client_file import load_client
from trmq.errors import ConfigError

from .common import FOLDER, Names, check_cryptography, checked_hosts, command_for


def renew_cluster(*, folder: Path = FOLDER, extra_name: Names = None) -> int:
    """Renew the machines' certificates. Each keeps its private key and its names, and also gets the machineName of its file.

    A machine whose server.key you have deleted gets a new private key.

    Parameters
    ----------
    folder
        The cluster directory, which `trmq cluster init` wrote.
    extra_name
        An additional name or address for all certificates, such as a virtual IP; may be repeated.
    """
    check_cryptography()
    from trmq.tls.authority import Authority, names_in, new_key
    from trmq.tls.der import from_pem, validity

    extra_names = checked_hosts(extra_name or ())
    renewed = dict[Path, bytes]()
    folder = folder.expanduser()
    place = folder / AUTHORITY
    new_keys = dict[Path, bytes]()
    try:
        authority = Authority((place / CA_KEY).read_bytes(), (place / CA_CERTIFICATE).read_bytes())
        for place in sorted(file.parent for file in folder.glob(f"*/{CERTIFICATE}")):
            if from_pem(authority.certificate)[0] not in from_pem((place / CA_CERTIFICATE).read_bytes()):
                raise ValueError(f"its {CA_CERTIFICATE} belongs to another cluster")
            names = [load_client(place / CONF, {}).config.own_host, *names_in((place / CERTIFICATE).read_bytes()), *extra_names]
            key = (place / KEY).read_bytes() if (place / KEY).exists() else new_keys.setdefault(place / KEY, new_key())
            renewed[place / CERTIFICATE] = authority.issue(key, filter(None, names))
    except (OSError, ValueError) as error:
        raise ConfigError(f"{place} cannot be used ({error}): give --folder the directory that `trmq cluster init` wrote") from None
    if not renewed:
        raise ConfigError(
            f"{folder} contains no machine's directory: copy these directories back from the machines, without their data directories"
        )
    for path, key in new_keys.items():
        former = path.with_name(CERTIFICATE).read_bytes()
        write_file(kept := folder / AUTHORITY / f"{path.parent.name}-{crc32(former):08x}.pem", former)
        write_file(path, key)
        print(f"{path} is new; the certificate of the former private key is in {kept}, and stays valid until you revoke it")
    for path, certificate in renewed.items():
        write_file(path, certificate)
        end = min(validity(from_pem(one)[0])[1] for one in (certificate, authority.certificate))
        print(f"{path} is valid until {end:%Y-%m-%d} for {', '.join(names_in(certificate))}")
    print(f"\nNext, copy the certificates to the machines. That needs no restart:\n  {command_for(folder, 'roll')}")
    return 0
