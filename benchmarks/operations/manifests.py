"""Compare `coterie deploy check` with a real API server, on generated and mutated manifests.

Needs etcd, kube-apiserver and kubectl on PATH, and KubeRay's definitions in the folder of `--crds`.
The server is started on loopback without nodes or controllers, so no pod runs.
"""

import http.client
import json
import secrets
import ssl
import subprocess
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.common.ranks import free_port
from benchmarks.common.report import make_parser
from coterie.deploy.check.report import check_together, read_definitions
from coterie.deploy.check.schemas import Schemas
from tests.support.deployments import CASES, changes, generate, program

START_S = 120


class ApiServer:
    def __init__(self, folder):
        self.folder, self.port, self.token = folder, free_port(), secrets.token_hex()
        self.certificate, self.connection = folder / "apiserver.crt", None

    def commands(self):
        folder, key = self.folder, self.folder / "accounts.key"
        store, peers = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
        subprocess.run(["openssl", "genrsa", "-out", key], check=True, capture_output=True)
        (folder / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        yield [
            *("etcd", f"--data-dir={folder}/etcd", f"--listen-peer-urls={peers}"),
            *(f"--listen-client-urls={store}", f"--advertise-client-urls={store}"),
        ]
        yield [
            *("kube-apiserver", f"--etcd-servers={store}", f"--cert-dir={folder}"),
            *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1"),
            *(f"--secure-port={self.port}", "--endpoint-reconciler-type=none"),
            *(f"--token-auth-file={folder}/tokens", "--authorization-mode=RBAC"),
            *(f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"),
            *("--service-account-issuer=test", "--service-cluster-ip-range=10.0.0.0/24"),
        ]

    def kubectl(self, *words, check=True):
        command = [
            *("kubectl", "--kubeconfig=/dev/null", f"--cache-dir={self.folder}/cache"),
            *(f"--server=https://127.0.0.1:{self.port}", f"--token={self.token}"),
            f"--certificate-authority={self.certificate}",
        ]
        done = subprocess.run([*command, *words], capture_output=True, text=True)
        assert not (check and done.returncode), done.stderr
        return done

    def accepts(self, original, body):
        """Return whether the server accepts `body` in place of the original, in a dry run."""
        if self.connection is None:
            context = ssl.create_default_context(cafile=self.certificate)
            self.connection = http.client.HTTPSConnection("127.0.0.1", self.port, context=context)
        api, plural = original.get("apiVersion"), f"{original.kind.lower()}s".replace("cys", "cies")
        path = f"/{'apis' if '/' in api else 'api'}/{api}/namespaces/default/{plural}"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        query = "dryRun=All&fieldValidation=Strict"
        self.connection.request("POST", f"{path}?{query}", json.dumps(body), headers)
        response = self.connection.getresponse()
        answer = response.read()
        assert response.status in (201, 400, 422), answer
        return response.status == 201


@contextmanager
def api_server(folder):
    server = ApiServer(folder)
    with ExitStack() as stack, (folder / "log").open("w") as log:
        for command in server.commands():
            process = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
            stack.callback(process.kill)
        deadline_s = time.monotonic() + START_S
        while server.kubectl("get", "--raw=/readyz", check=False).returncode:
            assert time.monotonic() < deadline_s, (folder / "log").read_text()[-2000:]
            time.sleep(1)
        yield server


def compare(server, manifests, schemas):
    counts = Counter(objects=len(manifests))
    assert not any(check_together(manifests, program()))
    for manifest in manifests:
        assert not any(schemas.check(manifest))
        assert server.accepts(manifest, manifest.body)
        for change in changes(manifest):
            is_refused = not server.accepts(manifest, change.after.body)
            is_caught = change.is_caught(manifests, schemas)
            counts.update(
                changes=1, refused=is_refused, refused_and_caught=is_refused and is_caught
            )
            if kind := change.mistake:
                counts.update({kind: 1, f"{kind} caught": is_caught, f"{kind} refused": is_refused})
            if (is_refused or kind) and not is_caught:
                print("  missed", change)
    return counts


def main():
    parser = make_parser(__doc__)
    parser.add_argument("--crds", type=Path, required=True)
    parser.add_argument("cases", nargs="*", default=list(CASES))
    options, total = parser.parse_args(), Counter()
    with tempfile.TemporaryDirectory() as scratch, api_server(Path(scratch)) as server:
        version = json.loads(server.kubectl("get", "--raw=/version").stdout)["gitVersion"]
        schemas = Schemas.load(version, read_definitions(options.crds))
        server.kubectl("create", "-f", options.crds)
        server.kubectl("wait", "--for=condition=Established", "crd", "--all", "--timeout=120s")
        for case in options.cases:
            folder = Path(scratch, case)
            total += compare(server, list(generate(folder, *CASES[case]).values()), schemas)
            server.kubectl("create", "namespace", case)
            server.kubectl("label", "namespace", case, "pod-security.kubernetes.io/warn=restricted")
            done = server.kubectl("apply", "-n", case, "-k", folder)
            generate(folder, *CASES[case])
            server.kubectl("apply", "-n", case, "-k", folder)
            print(
                f"{case}: {done.stdout.count(' created')} objects applied", done.stderr, flush=True
            )
    print(version, dict(sorted(total.items())))


if __name__ == "__main__":
    main()
