"""Pods renew their certificates, and their successors start after the first certificates have expired."""

import re
import shlex
import time
import unittest

import installation
from installation import HERE, operator
from programs import WORK, eventually

VALID_SECONDS = 45


def expiring(pem_file, key_file, end):
    """Returns a certificate for the same identity and key that is due for renewal. `mesh certs` issues only whole days."""
    start, until = (time.strftime("%y%m%d%H%M%SZ", time.gmtime(moment)) for moment in (end - 7200, end))
    return operator.run(f"""
        : >index.txt
        openssl x509 -x509toreq -copy_extensions copy -in {pem_file} -key {key_file} -out request.csr
        openssl ca -batch -notext -config {shlex.quote(str(HERE / "openssl.cnf"))} -in request.csr \
            -startdate {start} -enddate {until}
    """)


class Renewal(unittest.TestCase):
    def test_pods_are_replaced_after_the_expiry(self):
        installation.agent()
        installation.signer()
        end = time.time() + VALID_SECONDS
        # OpenSSL skips the text around the first certificate and the key.
        certificate = expiring("prod.join", "prod.join", end)
        join = re.sub(r'(?s)(\ncert = """\n).*?"""', rf'\g<1>{certificate}"""', (WORK / "prod.join").read_text())
        installation.patch("mesh-agent", "secret/mesh-agent", {"stringData": {"agent.join": join}})
        certificate = expiring("certs/proxy-2.pem", "certs/proxy-2.key", end)
        installation.patch("mesh", "secret/proxy-certs", {"stringData": {"proxy-2.pem": certificate}})
        installation.refresh_files("mesh-agent")
        installation.refresh_files("mesh")
        time.sleep(max(0, end + 1 - time.time()))

        with self.subTest("agent"):
            operator.run("kubectl -n mesh-agent delete pods --all")
            self.assert_ready("mesh-agent", "deployment/mesh-agent")
        with self.subTest("proxy"):
            operator.run("kubectl -n mesh delete pod proxy-2")
            self.assert_ready("mesh", "pod/proxy-2")
        installation.wait_for_agents("prod", 1)

    def assert_ready(self, namespace, name):
        def check():
            result = operator.attempt(f"kubectl -n {namespace} exec {name} -- mesh status --check")
            log = operator.attempt(f"kubectl -n {namespace} logs {name} --tail 10").stdout
            self.assertEqual(result.returncode, 0, result.stdout + result.stderr + log)

        eventually(check)
