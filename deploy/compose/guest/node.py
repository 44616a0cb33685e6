"""One Kubernetes node from plain programs, without a registry of images.

dnsmasq stands for CoreDNS. There is no kube-proxy, so only headless Services work.
"""

import hashlib
import json
import secrets
import ssl
import threading
import time
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

from steps import IMAGE_FILE, IMAGE_IN_FILE, PAUSE_S, eventually, run, say, show, step

NAME, IP, PODS = "guest", "10.88.0.1", "10.88.0.0/24"
API, ETCD = "127.0.0.1:6443", "http://127.0.0.1:2379"
FOLDER = Path("/run/node")
KUBECONFIG, CERTIFICATE, KEY, HOSTS = (FOLDER / name for name in ("kubeconfig", "certificate", "key", "hosts"))
TOKEN = secrets.token_hex()
PAUSE_IMAGE = "localhost/pause:1"
CONTAINERD = f"""version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE_IMAGE}"
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
SystemdCgroup = true
"""

units = ["containerd"]


def write(path: Path, content: object) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return path


def serve(program: str, *options: str) -> None:
    """Kubernetes' servers exit if their start is slow, so systemd starts them again."""
    units.append(program)
    run("systemd-run", f"--unit={program}", "--property=Restart=always", "--property=RestartSec=5", program, *options)


def request(method: str, path: str, body: object = None) -> bytes:
    trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trust.load_verify_locations(CERTIFICATE)
    with closing(HTTPSConnection(API, context=trust, timeout=90)) as connection:
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        answer = connection.getresponse()
        text = answer.read()
    assert answer.status < 300, f"{method} {path}: {answer.status} {text.decode()}"
    return text


def objects(path: str) -> dict[str, Any]:
    return {each["metadata"]["name"]: each for each in json.loads(request("GET", path))["items"]}


def ready(path: str, count: int) -> dict[str, Any]:
    """The pods or nodes, if `count` of them are ready and not being deleted."""
    found = {
        name: each
        for name, each in objects(path).items()
        if "deletionTimestamp" not in each["metadata"]
        and any((one["type"], one["status"]) == ("Ready", "True") for one in each["status"].get("conditions", ()))
    }
    assert len(found) == count, f"{len(found)} of {count} are ready: {sorted(found)}"
    return found


def start(image: str) -> None:
    with step("containerd imports the images"):
        start_runtime(image)
    with step("the API server is ready"):
        start_api_server()
    with step("the node is ready"):
        start_kubelet()
        options = (f"--kubeconfig={KUBECONFIG}", "--leader-elect=false", "--secure-port=0")
        serve("kube-scheduler", *options)
        serve("kube-controller-manager", *options, "--controllers=statefulset,endpointslice,persistentvolume-binder,serviceaccount")
        serve("dnsmasq", "--keep-in-foreground", "--no-resolv", "--local=/cluster.local/", f"--addn-hosts={write(HOSTS, '')}")
        threading.Thread(target=publish_names, daemon=True).start()
        versions = eventually(ready, "/api/v1/nodes", 1)[NAME]["status"]["nodeInfo"]
        say(f"   kubelet {versions['kubeletVersion']}, {versions['containerRuntimeVersion']}, dnsmasq for CoreDNS, no kube-proxy")
        eventually(request, "GET", "/api/v1/namespaces/default/serviceaccounts/default")


def start_runtime(image: str) -> None:
    run("ip", "link", "add", "cni0", "address", "02:00:00:00:00:01", "up", "type", "bridge")
    run("ip", "address", "add", f"{IP}/24", "dev", "cni0")
    bridge = {"type": "bridge", "bridge": "cni0", "isDefaultGateway": True, "ipam": {"type": "host-local", "subnet": PODS}}
    write(Path("/etc/cni/net.d/pods.conflist"), {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]})
    write(Path("/etc/containerd/config.toml"), CONTAINERD)
    run("systemctl", "restart", "containerd")
    for file in (make_pause_image(), IMAGE_FILE):
        run("ctr", "--namespace=k8s.io", "images", "import", file)
    run("ctr", "--namespace=k8s.io", "images", "tag", IMAGE_IN_FILE, image)


def make_pause_image() -> Path:
    """Its idle process holds a pod's namespaces. The file has the format of `docker save`."""
    write(FOLDER / "manifest.json", [{"Config": "image.json", "RepoTags": [PAUSE_IMAGE], "Layers": ["layer.tar"]}])
    run("tar", "-chf", FOLDER / "layer.tar", "-C", "/usr/bin", "busybox")
    layers = {"type": "layers", "diff_ids": ["sha256:" + hashlib.sha256((FOLDER / "layer.tar").read_bytes()).hexdigest()]}
    config = {"Entrypoint": ["/busybox", "sleep", "1000000"]}
    write(FOLDER / "image.json", {"architecture": "amd64", "os": "linux", "config": config, "rootfs": layers})
    run("tar", "-cf", FOLDER / "pause.tar", "-C", FOLDER, "manifest.json", "image.json", "layer.tar")
    return FOLDER / "pause.tar"


def start_api_server() -> None:
    run("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", KEY)
    run("openssl", "req", "-new", "-x509", "-key", KEY, "-subj", "/CN=api", "-addext", "subjectAltName=IP:127.0.0.1", "-out", CERTIFICATE)
    cluster = {"server": f"https://{API}", "certificate-authority": str(CERTIFICATE)}
    parts = {"cluster": cluster, "user": {"token": TOKEN}, "context": {"cluster": NAME, "user": NAME}}
    lists = {f"{kind}s": [{"name": NAME, kind: part}] for kind, part in parts.items()}
    write(KUBECONFIG, {"apiVersion": "v1", "kind": "Config", "current-context": NAME, **lists})
    tokens = write(FOLDER / "tokens", f"{TOKEN},admin,admin,system:masters\n")
    serve("etcd", f"--data-dir={FOLDER}/etcd", f"--listen-client-urls={ETCD}", f"--advertise-client-urls={ETCD}")
    serve(
        "kube-apiserver",
        f"--etcd-servers={ETCD}",
        "--bind-address=127.0.0.1",
        f"--advertise-address={IP}",
        "--endpoint-reconciler-type=none",
        "--service-cluster-ip-range=10.89.0.0/24",
        f"--tls-cert-file={CERTIFICATE}",
        f"--tls-private-key-file={KEY}",
        f"--token-auth-file={tokens}",
        "--service-account-issuer=check",
        f"--service-account-key-file={KEY}",
        f"--service-account-signing-key-file={KEY}",
        "--enable-priority-and-fairness=false",
        "--disable-admission-plugins=TaintNodesByCondition",  # the controller that lifts the taint does not run
    )
    eventually(request, "GET", "/readyz")


def start_kubelet() -> None:
    config = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "cgroupDriver": "systemd",
        "clusterDNS": [IP],
        "clusterDomain": "cluster.local",
    }
    serve("kubelet", f"--config={write(FOLDER / 'kubelet.json', config)}", f"--kubeconfig={KUBECONFIG}", f"--node-ip={IP}")


def publish_names() -> None:
    """Like CoreDNS, it names only ready endpoints. So the chart must publish its pods before they are ready."""
    while True:
        text = "".join(
            f"{end['addresses'][0]} {end['hostname']}.{one['metadata']['labels']['kubernetes.io/service-name']}.default.svc.cluster.local\n"
            for one in eventually(objects, "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices").values()
            for end in one.get("endpoints") or ()
            if "hostname" in end and end["conditions"].get("ready")
        )
        if text != HOSTS.read_text():
            write(HOSTS, text)
            eventually(run, "systemctl", "kill", "--signal=HUP", "dnsmasq")
        time.sleep(PAUSE_S)


def add_volume(name: str) -> None:
    """The folder belongs to root, like a new disk. Unlike with `hostPath`, the kubelet applies a pod's fsGroup to it."""
    (folder := Path("/srv", name)).mkdir(parents=True)
    here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [NAME]}]}
    spec = {
        "capacity": {"storage": "1Ti"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": str(folder)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}},
    }
    request("POST", "/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": spec})


def show_logs() -> None:
    for unit in units:
        show("journalctl", "--lines=25", "--output=cat", f"--unit={unit}")
    show("tail", "--lines=40", HOSTS, *sorted(Path("/var/log/pods").glob("*/*/*.log")))
    if "kubelet" in units:
        for name, event in objects("/api/v1/events?fieldSelector=type%3DWarning").items():
            say(f"{name}: {event.get('message')}")
